"""The migration, the worker and the cron job."""

import signal
import sys
import threading
from pathlib import Path

import django
from django.apps import apps
from django.core.management import call_command

from shop import probes
from shop.release import DEFECT, RELEASE

member = sys.argv[1]
probes.record(member)
django.setup()
orders = apps.get_model("shop.Order").objects

if member == "migrate":
    call_command("migrate")
elif member == "report":
    print(orders.count(), "orders")
else:
    assert DEFECT != "failing-worker", "the queue has another format"
    Path("/worker-ready").touch()
    is_stopped = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: is_stopped.set())
    while not is_stopped.wait(0.5):
        orders.filter(shipped_by=None).update(shipped_by=RELEASE)
    probes.step("worker")
