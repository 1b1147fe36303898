"""The processes write down when they run, and stop at a step for as long as the test holds it."""

import threading
import time
from pathlib import Path

from shop.release import DEFECT, RELEASE


def record(member):
    """The file's name has the start of this process, and its time of modification has the end."""
    file = Path(f"/shared/runs/{member}-{RELEASE}-{time.time()}")
    file.touch()

    def beat():
        while True:
            time.sleep(0.05)  # the resolution of the record
            file.touch()

    threading.Thread(target=beat, daemon=True).start()


def step(name):
    Path(f"/shared/reached/{name}-{RELEASE}").touch()
    while Path(f"/shared/held/{name}-{RELEASE}").exists():
        time.sleep(0.05)  # a poll


def migrating(_, editor):
    """Each migration begins with this."""
    if DEFECT == "locking-migration":
        editor.execute("LOCK TABLE shop_order IN EXCLUSIVE MODE")
    step("migration")
    assert DEFECT != "failing-migration", "the column cannot be converted"
    if DEFECT == "hung-migration":
        print("waiting for a service that never replies")
        threading.Event().wait()


def on_exit(_):
    """Gunicorn calls this after its last request."""
    step("drain")
