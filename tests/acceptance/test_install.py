"""Install muster outside the checkout, and run a program, an agent, a durable turn and a pool.

The dependencies are the newest of the index, not those of the lock. Both sources have the last
commit, without uncommitted changes. The variable PYTHONS can name other versions of Python.
"""

import itertools
import os
import secrets
import subprocess
import sys
from pathlib import Path

import pytest

from testkit.releases import ROOT

PYTHONS = os.environ.get("PYTHONS", "3.11 3.14").split()
SHORT = {(PYTHONS[0], "pip", "git"), (PYTHONS[-1], "uv", "wheel")}
CASES = [
    pytest.param(*case, marks=() if case in SHORT else pytest.mark.soak)
    for case in itertools.product(PYTHONS, ("pip", "uv"), ("wheel", "git"))
]

INSTALL = {
    "pip": "{python} -m venv venv && venv/bin/pip install {source}",
    "uv": "uv venv --python {python} venv && uv pip install --python venv {source}",
}

SESSION = """
muster dev --dir cluster --network $NETWORK --detach
trap 'muster dev stop' EXIT
muster run --name hello -- sh -c 'echo "hello from $MUSTER_NODE"; exec sleep 1000'
muster logs hello | grep 'hello from n'
muster new counter
muster run counter.py --prefer n1
test "$(muster call counter add amount=3)" = 3
muster move counter --to n3
test "$(python -W error -c "$CLIENT")" = 4
echo "$SHOP" >shop.py
muster run shop.py
test "$(muster call shop order ledger="$PWD/ledger")" = 2
test "$(cat ledger)" = "pay ship ship "
mkdir project && cd project
echo 'def square(number): return number * number' >arithmetic.py
muster run --pool . --name pool
test "$(python -W error -c "$POOL_CLIENT")" = 332833500
muster status --strict
"""

CLIENT = """
import sys
import muster

assert muster.__file__.startswith(sys.prefix), muster.__file__
with muster.Client() as cluster:
    print(cluster.agent("counter").call("add"))
"""

SHOP = """
import muster

def note(ledger, word):
    with open(ledger, "a+") as file:
        file.write(f"{word} ")
        file.seek(0)
        return file.read().count(word)

async def ship(ledger):
    if (attempts := note(ledger, "ship")) == 1:
        raise ConnectionError("the carrier is away")
    return attempts

class Shop(muster.Agent):
    @muster.action(durable=True, retries=1)
    async def order(self, ledger: str) -> int:
        await muster.step("pay", note, ledger, "pay")
        return await muster.step("ship", ship, ledger)
"""

POOL_CLIENT = """
import os
import muster
from arithmetic import square

with muster.Client() as cluster, cluster.executor("pool") as pool:
    assert pool.submit(lambda: os.environ["MUSTER_NODE"]).result() in ("n1", "n2", "n3")
    print(sum(pool.map(square, range(1000))))
"""


@pytest.fixture(scope="module")
def sources(tmp_path_factory):
    work = tmp_path_factory.mktemp("sources")
    subprocess.run(["git", "clone", ROOT, work / "clone"], check=True)
    subprocess.run(["uv", "build", "-p", sys.executable, "-o", work, work / "clone"], check=True)
    (wheel,) = work.glob("*.whl")
    return {"wheel": wheel, "git": f"git+file://{work}/clone"}


@pytest.mark.needs("git")
@pytest.mark.parametrize(("version", "installer", "source"), CASES)
def test_a_new_environment_works(tmp_path, sources, version, installer, source):
    python = subprocess.check_output(["sh", ROOT / "scripts/find-python", version], text=True)
    environ = {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")}
    command = INSTALL[installer].format(python=python.strip(), source=sources[source])
    subprocess.run(["sh", "-c", command], cwd=tmp_path, env=environ, check=True)

    environ = {
        "PATH": f"{tmp_path}/venv/bin:{os.defpath}",
        "HOME": str(tmp_path),
        "NETWORK": f"127.93.{secrets.randbelow(256)}",  # another check may run this test, too
        "MUSTER_SOCKET": f"{tmp_path}/cluster/n2/muster.sock",
        "CLIENT": CLIENT,
        "SHOP": SHOP,
        "POOL_CLIENT": POOL_CLIENT,
    }
    subprocess.run(["sh", "-exc", SESSION], cwd=tmp_path, env=environ, check=True)

    logs = "".join(map(Path.read_text, tmp_path.glob("cluster/*/log")))
    assert logs
    assert "Traceback" not in logs
    assert "Warning: " not in logs
