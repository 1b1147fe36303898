"""The programs of the site, as the files that its operator applies."""

import functools
import hashlib
import random
import shutil
from pathlib import Path

from acceptance.site import cms
from acceptance.site.records import STACKS
from hostkit.booted import SHARED
from hostkit.images import BASE, HOSTS_PYTHON, POSTGRES

PROGRAMS = Path(__file__).with_name("programs")
OPS = f"{SHARED}/ops"
"""The operator's files."""

SICK = "sick"
"""The release that never gets healthy."""
HEALTHY_WITHIN_S = 25
"""That release is rolled back after this time."""
PASSWORD = "correct horse"
WEIGHTS_BYTES = 20 * 2**20
PYTHON = "/usr/lib/muster/bin/python3"
MOUNTS = [*HOSTS_PYTHON, f"{SHARED}/ledger:/ledger"]


def _web(name: str, *, python: str = "/usr/bin/python3", mounts: tuple[str, ...] = ()) -> str:
    return f"""\
image = "{BASE.name}"
entrypoint = ["{python}", "/web.py"]
file = ["./web.py:/web.py"]
volume = {[*MOUNTS, *mounts]}
env = {{ RELEASE = "RELEASE_NAME" }}
health = ["wget", "-qO-", "http://127.0.0.1:8000/health"]
route = "{name}.test:8000"
"""


ROLLBACK = 'on-failure = "rollback"\nTRIAL'
TOML = {
    "shop": f"""\
network = "private"
data = "/srv/shop"
data-engine = "btrfs"
data-size = "2G"
{ROLLBACK}
[[shop.members]]
name = "db"
image = "{POSTGRES.name}"
volume = ["db:/var/lib/postgresql/data"]
health = ["pg_isready", "-h", "127.0.0.1"]
stop-after = "30s"

[[shop.members]]
name = "app"
secret.password = "password"
restart = "alone"
{_web("shop", mounts=("files:/files",))}""",
    "wiki": f"""\
data = "/srv/wiki"
data-every = "5s"
{ROLLBACK}
{_web("wiki", mounts=("/srv/wiki:/data",))}""",
    "front": f"""\
replicas = 2
may = ["use:cart*", "use:mails", "use:model*", "use:pool*"]
{ROLLBACK}
{_web("front", python=PYTHON)}""",
    "cart": 'command = "cart.py"',
    "model": f"""\
command = "model.py"
replicas = 2
artifact = {{ model = "artifact" }}
{ROLLBACK}""",
    "mails": 'command = "mails.py"',
    "sender": f"""\
command = ["{PYTHON}", "{OPS}/sender/sender.py"]
replicas = 2
may = "use:mails"
""",
    "pool": 'pool = "project"',
    "report": f"""\
cron = "* * * * *"
command = ["sh", "-c", "date +%s.%N >>{SHARED}/ledger/report"]
""",
}
"""The table of each program."""

NAMES = (*TOML, cms.NAME)
SOURCES = {**dict.fromkeys(STACKS, "web"), "pool": "", "report": ""}
"""The file in `PROGRAMS`, where it does not have the program's name."""


def weights(release: str) -> bytes:
    return random.Random(release).randbytes(WEIGHTS_BYTES)


@functools.cache
def weights_digest(release: str) -> str:
    return hashlib.sha256(weights(release)).hexdigest()


def apply_command(name: str) -> str:
    """The shell command that deploys what `write` has written to `OPS`."""
    file = "compose.yaml --build" if name == cms.NAME else "muster.toml"
    return f"muster apply {OPS}/{name}/{file} --yes"


def write(top: Path, name: str, release: str) -> None:
    """Write the declaration into `top`/`name`, with the files that it names."""
    directory = top / name
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir()
    if name == cms.NAME:
        trial = f"healthy-within: {HEALTHY_WITHIN_S}s" if release == SICK else ""
        cms.write(directory, release, trial)
        return
    trial = f'healthy-within = "{HEALTHY_WITHIN_S}s"' if release == SICK else ""
    table = TOML[name].replace("TRIAL", trial).replace("RELEASE_NAME", release)
    (directory / "muster.toml").write_text(f"[{name}]\n{table}\n")
    if source := SOURCES.get(name, name):
        code = (PROGRAMS / f"{source}.py").read_text()
        (directory / f"{source}.py").write_text(code.replace('= "RELEASE"', f'= "{release}"'))
    if name == "shop":
        (directory / "password").write_text(PASSWORD)
    elif name == "pool":
        (directory / "project").mkdir()
        (directory / "project/tasks.py").touch()
    elif name == "model":
        (directory / "artifact").mkdir()
        file = "misnamed" if release == SICK else "weights"
        (directory / "artifact" / file).write_bytes(weights(release))
