"""The programs of the site, as the files that its operator applies."""

import functools
import hashlib
import random
import shutil
from pathlib import Path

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

PROJECT = "orders"
"""A Compose project whose image is in no registry. Its data are in the PostgreSQL cluster."""
COMPOSE = f"""\
services:
  app:
    image: localhost/orders:RELEASE_NAME
    restart: always
    volumes: {[*HOSTS_PYTHON]}
    healthcheck: {{ test: [CMD, wget, -qO-, "http://127.0.0.1:8000/health"], interval: 5s }}
    x-muster:
      push: true
      route: orders.test:8000
      secret-env: {{ DATABASE_URL: database-url }}
x-muster:
  on-failure: rollback
  TRIAL
"""
CONTAINERFILE = f"""\
FROM {BASE.name}
COPY web.py /web.py
ENV RELEASE=RELEASE_NAME
CMD ["/usr/bin/python3", "/web.py"]
"""

NAMES = (*TOML, PROJECT)
SOURCES = {**dict.fromkeys(STACKS, "web"), "pool": "", "report": ""}
"""The file in `PROGRAMS`, where it does not have the program's name."""


def weights(release: str) -> bytes:
    return random.Random(release).randbytes(WEIGHTS_BYTES)


@functools.cache
def weights_digest(release: str) -> str:
    return hashlib.sha256(weights(release)).hexdigest()


def apply_command(name: str, release: str) -> str:
    """The shell command that deploys what `write` has written to `OPS`."""
    if name != PROJECT:
        return f"muster apply {OPS}/{name}/muster.toml --yes"
    # Each release is built once, so that a repeated deployment has the same image.
    image, archive = f"localhost/{name}:{release}", f"{OPS}/{name}-{release}.tar"
    build = (
        f"podman build -q --isolation chroot -t {image} {OPS}/{name}"
        f" && podman save {image} >{archive}.new && mv {archive}.new {archive}"
    )
    return (
        f"flock {OPS} sh -c 'test -e {archive} || ({build})' && podman load -q -i {archive}"
        f" && muster apply {OPS}/{name}/compose.yaml --yes"
    )


def write(top: Path, name: str, release: str) -> None:
    """Write the declaration into `top`/`name`, with the files that it names."""
    directory = top / name
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir()
    if name == PROJECT:
        files = {"compose.yaml": COMPOSE, "Containerfile": CONTAINERFILE}
        trial = f"healthy-within: {HEALTHY_WITHIN_S}s"
    else:
        files = {"muster.toml": f"[{name}]\n{TOML[name]}\n"}
        trial = f'healthy-within = "{HEALTHY_WITHIN_S}s"'
    for file, template in files.items():
        text = template.replace("TRIAL", trial if release == SICK else "")
        (directory / file).write_text(text.replace("RELEASE_NAME", release))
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
