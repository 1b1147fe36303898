"""The programs of the site, as the files that its operator applies."""

from __future__ import annotations

import functools
import hashlib
import random
import shutil
from pathlib import Path
from typing import Final

from acceptance.site.records import STACKS
from systemd.debian_images import POSTGRES, REGISTRY, Image

PROGRAMS: Final = Path(__file__).with_name("programs")
BASE: Final = Image(f"{REGISTRY}/base:1")
"""It borrows Python from its host."""

SICK: Final = "sick"
"""The release that never gets healthy."""
PASSWORD: Final = "correct horse"
WEIGHTS_BYTES: Final = 20 * 2**20
PYTHON: Final = "/usr/lib/muster/bin/python3"
MOUNTS: Final = ["/usr:/usr:ro", "/lib:/lib:ro", "/lib64:/lib64:ro", "/ledger:/ledger"]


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


ROLLBACK: Final = 'on-failure = "rollback"\nTRIAL'
TOML: Final = {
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
command = ["{PYTHON}", "/ops/sender/sender.py"]
replicas = 2
may = "use:mails"
""",
    "pool": 'pool = "project"',
    "report": """\
cron = "* * * * *"
command = ["sh", "-c", "date +%s.%N >>/ledger/report"]
""",
}
"""The table of each program."""

PROJECT: Final = "orders"
"""A Compose project whose image is in no registry. Its data are in the PostgreSQL cluster."""
COMPOSE: Final = f"""\
services:
  app:
    image: localhost/orders:RELEASE_NAME
    restart: always
    volumes: {MOUNTS[:3]}
    healthcheck: {{ test: [CMD, wget, -qO-, "http://127.0.0.1:8000/health"], interval: 5s }}
    x-muster:
      push: true
      route: orders.test:8000
      secret-env: {{ DATABASE_URL: database-url }}
x-muster:
  on-failure: rollback
  TRIAL
"""
CONTAINERFILE: Final = f"""\
FROM {BASE.name}
COPY web.py /web.py
ENV RELEASE=RELEASE_NAME
CMD ["/usr/bin/python3", "/web.py"]
"""

NAMES: Final = (*TOML, PROJECT)
SOURCES: Final = {**dict.fromkeys(STACKS, "web"), "pool": "", "report": ""}
"""The file in `PROGRAMS`, where it does not have the program's name."""


def weights(release: str) -> bytes:
    return random.Random(release).randbytes(WEIGHTS_BYTES)


@functools.cache
def weights_digest(release: str) -> str:
    return hashlib.sha256(weights(release)).hexdigest()


def apply_command(name: str, release: str) -> str:
    """The shell command that deploys what `write` has written to /ops."""
    if name != PROJECT:
        return f"muster apply /ops/{name}/muster.toml --yes"
    # Each release is built once, so that a repeated deployment has the same image.
    image, archive = f"localhost/{name}:{release}", f"/ops/{name}-{release}.tar"
    build = (
        f"podman build -q --isolation chroot -t {image} /ops/{name}"
        f" && podman save {image} >{archive}.new && mv {archive}.new {archive}"
    )
    return (
        f"flock /ops sh -c 'test -e {archive} || ({build})' && podman load -q -i {archive}"
        f" && muster apply /ops/{name}/compose.yaml --yes"
    )


def write(top: Path, name: str, release: str) -> None:
    """Write the declaration into `top`/`name`, with the files that it names."""
    directory = top / name
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir()
    if name == PROJECT:
        files = {"compose.yaml": COMPOSE, "Containerfile": CONTAINERFILE}
        trial = "healthy-within: 25s"
    else:
        files = {"muster.toml": f"[{name}]\n{TOML[name]}\n"}
        trial = 'healthy-within = "25s"'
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
