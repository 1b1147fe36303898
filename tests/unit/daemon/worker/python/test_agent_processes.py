"""The worker's side of agents. Small scripts stand in for their interpreter."""

from __future__ import annotations

import os
import pwd
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.testing
from msgspec.structs import replace

from muster.agents.process.output import TaggedOutput
from muster.base.world import BootClock
from muster.runtime.lines import Frames
from muster.worker.host.host_command import Accounts, Commands
from muster.worker.host.processes import Processes
from muster.worker.instances import CannotStart, ExitStatus
from muster.worker.python import agent_checks, agent_process, agent_processes
from muster.worker.python.agent_checks import AgentChecks
from muster.worker.python.agent_processes import AgentProcesses
from muster_protocol.programs.exchange import CheckProgram, RunInstance
from muster_protocol.programs.loading import is_contended
from muster_protocol.programs.reasons import Code, code_of
from muster_protocol.programs.records import AgentCode, Task
from muster_protocol.programs.wording import say
from muster_protocol.worker.messages import WorkerHello

pytestmark = pytest.mark.slow

ME = pwd.getpwuid(os.geteuid()).pw_name

NONSENSE = r"""
import socket, sys
print('\x1e{"a": 1}\n\x1e7 hello', flush=True)
socket.socket(fileno=int(sys.argv[3])).send(b"nonsense")
"""

CRASHES = r"""
import os, socket, struct, sys, time
time.sleep(0.2)
worker = socket.socket(fileno=int(sys.argv[3]))
if b"planned" in worker.recv(9999) + worker.recv(9999):
    print("\x1e7 the last process has ended in it", flush=True)
stack = b'Thread 1 (most recent call first):\n  File "/a/loop.py", line 8 in spin\n'
os.pwrite(int(sys.argv[4]), struct.pack("=Q128s", 7, b"planned") + stack, 0)
os._exit(3)
"""

HANGS = r"""
import socket, sys, time
from muster.agents.process import last_step
from muster_protocol.base.wire.framing import encode
from muster_protocol.agents.process_control import AgentRunning
worker = socket.socket(fileno=int(sys.argv[3]))
worker.send(encode(AgentRunning(7, "it has failed")))
steps = last_step.StepWriter(int(sys.argv[4]))
steps.before_io_wait(0.0)
steps.note("", "Hang")
steps._shared[0] = 7
time.sleep(3)
steps.before_io_wait(0.0)
time.sleep(60)
"""


OLDER = f"""
import sys
sys.path[:0] = {sys.path}
import msgspec
from muster.agents.process import process
from muster_protocol.base.wire.framing import Decoder
from muster_protocol.programs.records import ProgramName
from muster_protocol.agents.process_control import LoadCode
class CheckAgent(msgspec.Struct, array_like=True, tag=2):
    agent: ProgramName
class StartAgent(CheckAgent, tag=4):
    pass
process.control.TO_PROCESS = Decoder(LoadCode | CheckAgent | StartAgent)
sys.argv[1:] = sys.argv[3:]
process.main()
"""
"""The process of a muster that knows no such names."""


class Log:
    """Stands in for a `InstanceLog`."""

    def __init__(self) -> None:
        self.lines: list[bytes] = []

    def write(self, line: bytes) -> None:
        self.lines.append(line)


@pytest.fixture
async def agents(tmp_path: Path) -> AsyncIterator[AgentProcesses]:
    lock = os.open(tmp_path / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC)
    clock = BootClock()
    commands = Commands(Accounts([ME]), node="n1", environ={}, secrets=tmp_path / "secrets")
    processes = Processes(clock=clock, lock=lock, cgroups=None)
    agents = AgentProcesses(commands, processes, clock, directory=tmp_path / "agents")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(agents.run)
        await trio.testing.wait_all_tasks_blocked()
        yield agents
        nursery.cancel_scope.cancel()
    os.close(lock)


@pytest.fixture
def run(tmp_path: Path) -> Callable[[str], RunInstance]:
    """Makes the order to run an agent whose interpreter is this script."""

    def make(script: str) -> RunInstance:
        python = tmp_path / "python"
        python.write_text(f"#!{sys.executable} -IS\n{script}")
        python.chmod(0o755)
        code = AgentCode(module="counter", python=str(python))
        return RunInstance("counter", "0", 7, 1, Task(agent=code))

    return make


async def test_a_worker_survives_what_the_process_of_an_agent_says(
    agents: AgentProcesses, run: Callable[[str], RunInstance]
) -> None:
    """A program that the agent starts may write JSON text sequences, which begin like our tag."""
    log: Any = Log()
    instance = agents.start(run(NONSENSE), log)
    with trio.fail_after(10):
        assert (await instance.wait()).code
    instance.ask_to_stop()
    assert log.lines == [b'\x1e{"a": 1}', b"hello"]


async def test_an_agent_cannot_start_while_there_is_no_space_for_its_code(
    agents: AgentProcesses, run: Callable[[str], RunInstance], tmp_path: Path
) -> None:
    shutil.rmtree(tmp_path / "agents")
    with pytest.raises(CannotStart):
        agents.start(run(""), Any)


async def test_a_new_connection_from_the_daemon_replaces_the_one_that_no_process_wanted(
    agents: AgentProcesses,
) -> None:
    """Otherwise, each restart of the daemon would cost the worker a descriptor."""
    old: Any
    new: Any
    old, new = trio.testing.memory_stream_pair()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(agents.serve, Frames(old), WorkerHello("agents"))
        await trio.testing.wait_all_tasks_blocked()
        nursery.start_soon(agents.serve, Frames(new), WorkerHello("agents"))
        await trio.testing.wait_all_tasks_blocked()
        assert len(nursery.child_tasks) == 1
        nursery.cancel_scope.cancel()


async def test_no_agent_starts_in_a_process_that_is_about_to_end(
    agents: AgentProcesses, run: Callable[[str], RunInstance]
) -> None:
    log: Any = Log()
    order = run("import time; time.sleep(60)")
    first = agents.start(order, log)
    first.kill()
    second = agents.start(replace(order, epoch=8), log)
    with trio.fail_after(10):
        await first.wait()
        assert not second.is_up.is_set()
        second.kill()
        await second.wait()


async def test_an_agent_that_ends_its_process_shares_none_any_more(
    agents: AgentProcesses, run: Callable[[str], RunInstance]
) -> None:
    """Otherwise, it would end the others again and again."""
    log: Any = Log()
    order = run(CRASHES)
    guilty = agents.start(order, log)
    other = agents.start(replace(order, name="b", epoch=8), log)
    with trio.fail_after(10):
        assert guilty.source == other.source, "they also share what their process uses"
        assert (await guilty.wait()).why.startswith("spin (loop.py, line 8) did not return")
        assert log.lines == [b'  File "/a/loop.py", line 8 in spin']
        why = "counter has ended the process that they shared"
        assert await other.wait() == ExitStatus(3, why, was_interrupted=True)
        await trio.testing.wait_all_tasks_blocked()
        again = [agents.start(replace(order, name=name), log) for name in ("counter", "b")]
        assert again[0].source != again[1].source
        for instance in again:
            await instance.wait()
        assert log.lines.count(b"the last process has ended in it") == 1


async def test_a_shard_that_ends_its_process_stops_no_other_one_any_more(
    agents: AgentProcesses, run: Callable[[str], RunInstance]
) -> None:
    log: Any = Log()
    order = run(CRASHES)
    assert order.task.agent is not None
    code = replace(order.task.agent, keyed=True)
    order = replace(order, name="cart", slot="17", task=replace(order.task, agent=code))
    other = replace(order, slot="18", epoch=8)
    with trio.fail_after(10):
        first = [agents.start(each, log) for each in (order, other)]
        assert first[0].source == first[1].source
        assert [(await each.wait()).was_interrupted for each in first] == [False, True]
        await trio.testing.wait_all_tasks_blocked()
        again = [agents.start(each, log) for each in (order, other)]
        assert again[0].source != again[1].source
        for instance in again:
            await instance.wait()
    assert log.lines.count(b"the last process has ended in it") == 1, "the other one begins anew"


async def test_an_older_muster_of_an_agent_is_named_as_the_reason(
    agents: AgentProcesses, run: Callable[[str], RunInstance]
) -> None:
    """It cannot even read the name of a share, and ends."""
    log: Any = Log()
    order = run(OLDER)
    assert order.task.agent is not None
    keyed = replace(order.task, agent=replace(order.task.agent, keyed=True))
    agents.keep({"cart": 1})
    with trio.fail_after(20):
        assert await agents.check(CheckProgram("cart", 1, keyed)) == agent_process.TOO_OLD
        second = agents.start(replace(order, slot="1"), log)
        assert (await second.wait()).why == agent_process.TOO_OLD


async def test_an_unresponsive_agent_is_reported(
    agents: AgentProcesses, run: Callable[[str], RunInstance], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(agent_processes, "POLL_INTERVAL_S", 0.1)
    monkeypatch.setattr(agent_process, "UNRESPONSIVE_AFTER_S", 0.5)
    log: Any = Log()
    problems: list[str] = []
    is_well = trio.Event()

    def hear(problem: str) -> None:
        problems.append(problem)
        if problem == "it has failed":
            is_well.set()

    instance = agents.start(
        run(HANGS.replace("import", f"import sys; sys.path[:0] = {sys.path}\nimport", 1)), log
    )
    with trio.fail_after(20):
        await instance.is_up.wait()
        assert instance.problem == "it has failed", "the last run has left it"
        instance.on_problem = hear
        await is_well.wait()
        instance.kill()
        await instance.wait()
    assert code_of(problems[0]) is Code.BLOCKED
    assert str(problems[0]).startswith("it does not answer: its action Hang has run for ")


async def test_an_action_that_hangs_at_the_start_is_reported(agents, run, monkeypatch):
    """An overdue planned action may block the process before it has said that the agent runs."""
    monkeypatch.setattr(agent_process, "POLL_INTERVAL_S", 0.1)
    monkeypatch.setattr(agent_processes, "POLL_INTERVAL_S", 0.1)
    monkeypatch.setattr(agent_process, "UNRESPONSIVE_AFTER_S", 0.5)
    script = HANGS.replace("worker.send(", "(").replace("sleep(3)", "sleep(60)")
    instance = agents.start(run(f"import sys; sys.path[:0] = {sys.path}{script}"), Log())
    instance.process.has_loaded = True
    problems = []

    def hear(problem):
        problems.append(problem)
        instance.kill()

    with trio.fail_after(20):
        await instance.until_up(hear, BootClock())
    assert code_of(problems[0]) is Code.BLOCKED
    assert str(problems[0]).startswith("it does not answer: its action Hang has run for ")


SLEEPS = "import time; time.sleep(60)"

HOLDS_A_GPU = r"""
import fcntl, socket, sys
gpu = open(sys.argv[0] + ".gpu", "w")
fcntl.flock(gpu, fcntl.LOCK_EX | fcntl.LOCK_NB)
worker = socket.socket(fileno=int(sys.argv[3]))
while order := worker.recv(9999):
    if order[1] == 2:  # CheckAgent, with the version before its last byte, gets AgentChecked
        worker.send(b"\x94\x03" + order[2:-1] + b"\xa0")
"""


@pytest.fixture
async def checks(
    agents: AgentProcesses, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> AgentChecks:
    monkeypatch.setattr(agent_checks, "REPLY_TIMEOUT_S", 0.05)
    checks = AgentChecks(agents, BootClock())
    await nursery.start(checks.run)
    return checks


async def verdict(checks: AgentChecks, order: RunInstance) -> str:
    """The first answer other than `loading`."""
    checks.keep({order.name: order.version})
    check = CheckProgram(order.name, order.version, order.task, may_load=True)
    while code_of(answer := await checks.check(check)) is Code.LOADING:
        pass
    return answer


CRASHES_DURING_A_CHECK = r"""
import os, socket, struct, sys
worker = socket.socket(fileno=int(sys.argv[3]))
has_agent = False
while order := worker.recv(9999):
    has_agent |= order[1] == 4  # StartAgent
    if order[1] == 2 and has_agent:
        os.pwrite(int(sys.argv[4]), struct.pack("=Q", 7), 0)
        os._exit(3)
    if order[1] == 2:
        worker.send(b"\x94\x03" + order[2:-1] + b"\xa0")
"""


async def test_an_agent_that_crashes_during_a_check_does_not_make_its_host_unfit(
    agents, checks, run
):
    order = run(CRASHES_DURING_A_CHECK)
    with trio.fail_after(20):
        assert await verdict(checks, order) == ""
        instance = agents.start(order, Log())
        assert await verdict(checks, order) == ""
        assert (await instance.wait()).code == 3
        (trial,) = agents.of_earlier_versions(order.name, order.version + 1)
        checks.keep({})
        await trial.has_ended.wait()


async def test_a_restart_leaves_a_shared_process_which_ends_with_its_last_agent(
    agents: AgentProcesses, run: Callable[[str], RunInstance], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(agent_processes, "RESTARTED_MAX", 3)
    log: Any = Log()
    order = run(SLEEPS)
    orders = [replace(order, name=name, epoch=epoch) for epoch, name in enumerate("abc", start=1)]
    old = [agents.start(each, log) for each in orders]
    new = [agents.start(replace(each, version=2), log) for each in orders]
    assert old[0].process is old[1].process is old[2].process
    assert len({id(instance.process) for instance in (old[0], *new[:2])}) == 3
    assert new[2].process is new[1].process, "their number is limited"
    for instance in old:
        assert not instance.process.why_killed
        agents.remove(instance)
    assert old[0].process.why_killed
    for instance in new:
        instance.ask_to_stop()  # an import must not hold that up
    with trio.fail_after(10):
        for instance in (*old, *new):
            await instance.process.has_ended.wait()


async def test_an_import_is_loading_until_its_limit(
    agents: AgentProcesses, checks: AgentChecks, run: Callable[[str], RunInstance]
) -> None:
    order = run(SLEEPS)
    order = replace(order, task=replace(order.task, start_within_s=0.3))
    checks.keep({"counter": 1})
    reply = await checks.check(CheckProgram("counter", 1, order.task, may_load=True))
    assert code_of(reply) is Code.LOADING
    with trio.fail_after(10):
        (trial,) = agents.of_earlier_versions("counter", 2)
        why = await verdict(checks, order)
        await trial.has_ended.wait()
    assert why == "its import took more than 0.3 s: raise --start-within"


async def test_a_model_that_fits_once_is_loaded_when_its_earlier_version_has_ended(
    agents: AgentProcesses, checks: AgentChecks, run: Callable[[str], RunInstance]
) -> None:
    log: Any = Log()
    order = run(HOLDS_A_GPU)
    newer = replace(order, version=2, epoch=8)
    with trio.fail_after(20):
        assert await verdict(checks, order) == ""
        old = agents.start(order, log)
        assert await verdict(checks, newer) == say(Code.LOAD_BLOCKED)
        agents.remove(old)
        await old.process.has_ended.wait()
        assert await verdict(checks, newer) == ""
        (trial,) = agents.of_earlier_versions("counter", 3)
        checks.keep({})
        await trial.has_ended.wait()


def test_an_agent_can_give_its_output_to_another_program() -> None:
    reading, writing = os.pipe()
    subprocess.run(["/bin/echo", "hello"], stdout=TaggedOutput(writing), check=True)
    assert os.read(reading, 100) == b"hello\n"
    os.close(reading)
    os.close(writing)


async def test_last_words_that_are_no_utf8_do_not_end_the_worker(
    checks: AgentChecks, run: Callable[[str], RunInstance]
) -> None:
    order = run(r"import os; os.write(2, b'caf\xe9\n'); os._exit(1)")
    with trio.fail_after(20):
        assert await verdict(checks, order) == "its process has ended: caf\ufffd"


def test_only_a_local_resource_stops_the_running_version() -> None:
    assert is_contended("OSError: [Errno 11] Resource temporarily unavailable")
    assert not is_contended("HTTPError: 503: Service Temporarily Unavailable")


async def test_the_worker_writes_no_secret_into_a_directory_that_the_process_can_change(
    agents: AgentProcesses, run: Callable[[str], RunInstance], tmp_path: Path
) -> None:
    """The process could swap a link in, and have root write its file anywhere."""
    log: Any = Log()
    order = run("import time; time.sleep(60)")
    task = replace(order.task, secrets=("key",), may=("use:cart",))
    instance = agents.start(replace(order, task=task, secrets={"key": b"k"}, token=b"t"), log)
    files = {path.read_bytes(): path for path in (tmp_path / "agents").glob("*/**/*[yn]")}
    instance.kill()
    with trio.fail_after(10):
        await instance.wait()
    assert set(files) == {b"k", b"t"}
    assert not any(path.is_relative_to(instance.process.directory) for path in files.values())
    assert not list((tmp_path / "agents").iterdir())


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can run an agent as root")
async def test_an_agent_that_a_limited_deploy_has_changed_is_not_imported_as_root(
    agents: AgentProcesses, run: Callable[[str], RunInstance]
) -> None:
    task = replace(run("").task, not_as_root=True)
    with pytest.raises(CannotStart, match="it would run as root"):
        await agents.check(CheckProgram("counter", 1, task))


async def test_the_agents_of_a_cluster_hash_strings_alike(
    agents: AgentProcesses, run: Callable[[str], RunInstance]
) -> None:
    """A durable turn that loops over a set goes on in another process after a failover."""
    order = run("import os; print(os.environ['PYTHONHASHSEED'])")

    async def seed(cluster: str, **variables: str) -> int:
        agents.cluster = cluster
        log: Any = Log()
        instance = agents.start(
            replace(order, task=replace(order.task, environment=variables)), log
        )
        await instance.wait()
        agents.remove(instance)
        return int(log.lines[0])

    assert await seed("a" * 32) == await seed("a" * 32) != await seed("b" * 32)
    assert await seed("a" * 32, PYTHONHASHSEED="7") == 7
