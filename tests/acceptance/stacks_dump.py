"""The last step of `stacks`: a large dump through a remote `muster exec`."""

from __future__ import annotations

import hashlib
import re
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from systemd.containers import Container
from systemd.journey import expect

DUMP_BYTES: Final = 200_000_000
GROWTH_BYTES_MAX: Final = DUMP_BYTES // 8
STALL_S: Final = 10.0
"""The client reads nothing for so long. A daemon without backpressure would store the dump."""

UNITS: Final = ("musterd", "muster-worker", "muster-api")
LOCAL: Final = "podman exec muster-shop-0-db"
FILL: Final = (
    "create table orders as select n, repeat(md5(n::text), 125) "
    f"from generate_series(1, {DUMP_BYTES // 4_000}) n"
)


def compare_dumps(hosts: Sequence[Container], home: Container, work: Path) -> str:
    """`home`: the host of the database. The client connects to another one. Errors: Failed."""
    entry = next(host for host in hosts if host is not home)
    home.run(f"{LOCAL} psql -h 127.0.0.1 -c '{FILL}'")
    dump = "pg_dump -h 127.0.0.1"
    if "--restrict-key" in home.run(f"{LOCAL} pg_dump --help"):
        dump += " --restrict-key=same"  # else each dump has a random one
    local = home.run(f"{LOCAL} {dump} | sha256sum").split()[0]
    for host in hosts:
        host.run("systemctl start muster-api")
    (work / "api.pem").write_text(entry.read("/var/lib/muster-api/ca.pem"))
    env = {
        "HOME": str(work),
        "MUSTER_ADDRESS": f"https://{entry.address}:7415",
        "MUSTER_CA_FILE": str(work / "api.pem"),
        "MUSTER_TOKEN": entry.run("muster token create dump --role deploy 2>/dev/null").strip(),
    }
    before = {(host, unit): _peak(host, unit, reset=True) for host in hosts for unit in UNITS}
    argv = [Path(sys.executable).with_name("muster"), "exec", "shop/db", "--", *dump.split()]
    digest = hashlib.sha256()
    size = 0
    with subprocess.Popen(
        ["timeout", "600", *argv], env=env, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE
    ) as client:
        time.sleep(STALL_S)
        began = time.monotonic()
        while chunk := client.stdout.read(1 << 20):
            digest.update(chunk)
            size += len(chunk)
    took_s = time.monotonic() - began
    expect(client.returncode == 0, f"muster exec ended with {client.returncode}")
    expect(size >= DUMP_BYTES, f"the dump has only {size} bytes")
    expect(digest.hexdigest() == local, "the remote dump differs from the local one")
    growth = {unit: max(_peak(x, unit) - before[x, unit] for x in hosts) for unit in UNITS}
    grown = ", ".join(f"{unit} {each / 1e6:+.1f} MB" for unit, each in growth.items())
    expect(max(growth.values()) <= GROWTH_BYTES_MAX, f"the daemons grew too much: {grown}")
    return f"{size:,} equal bytes in {took_s:.1f} s; peak memory: {grown}"


def _peak(host: Container, unit: str, *, reset: bool = False) -> int:
    """The most memory that a daemon has had since the last reset, in bytes."""
    process = f"/proc/$(systemctl show --property=MainPID --value {unit})"
    if reset:
        host.run(f"echo 5 >{process}/clear_refs")
    return 1_024 * int(re.findall(r"VmHWM:\s*(\d+)", host.run(f"cat {process}/status"))[0])
