"""Executors on one real pool. `make acceptance NAME=map` kills its hosts."""

from __future__ import annotations

import asyncio
import fcntl
import importlib
import json
import os
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import BrokenExecutor, Executor, as_completed, wait
from pathlib import Path

import psutil
import pytest

import muster as library
from integration.conftest import fresh_network
from integration.test_agents_page import BLOCK, DOCS, a_reader
from muster.agents.pool import child
from muster.node.commands.local_cluster import LocalCluster, LocalNode, wait_for
from testkit.daemons import IN_TIME_S, muster, with_workers

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("executor")]

SCRIPT = """
import dataclasses, sys, threading, muster

@dataclasses.dataclass
class Point:
    x: int

class Odd(Exception):
    pass

def halved(point):
    if point.x % 2:
        raise Odd(point.x)
    return Point(point.x // 2)

pool = muster.Client(sys.argv[1]).executor("pool")
assert pool.submit(halved, Point(4)).result() == Point(2)
assert type(pool.submit(halved, Point(3)).exception()) is Odd

def submit():
    other = muster.Client(sys.argv[1]).executor("pool")
    other.submit(halved, Point(8)).add_done_callback(lambda future: print(future.result()))

pool.shutdown()
thread = threading.Thread(target=submit, daemon=True)
thread.start()
thread.join()
"""

INTERRUPTED = """
import signal, sys, muster
muster.Client(sys.argv[1]).executor("pool").submit(signal.pause)
raise KeyboardInterrupt
"""

AT_EXIT = """
import atexit, sys, muster
pool = muster.Client(sys.argv[1]).executor("pool")
atexit.register(pool.submit, abs, -1)
"""


@pytest.fixture(autouse=True)
def pickle_hits() -> None:
    """Replaces the watch of `conftest`: a pool and its clients do load pickles."""


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalNode]:
    project = tmp_path_factory.mktemp("project")
    with LocalCluster(tmp_path_factory.mktemp("pool"), 1, network=fresh_network()) as cluster:
        first = with_workers(cluster)
        muster(first, "run", "--pool", str(project), "--name", "pool", "--processes", "2")
        yield first


@pytest.fixture
def pool(node: LocalNode) -> Iterator[Executor]:
    with node.client(IN_TIME_S) as client, client.executor("pool") as executor:
        yield executor


def gated(directory: Path) -> Callable[[], str]:
    """A function that leaves a file with its pid as the name, and waits for the file `open`."""

    def function() -> str:
        (directory / f"{os.getpid()}.pid").touch()
        while not (directory / "open").exists():
            time.sleep(0.01)  # polls
        return "through"

    return function


def pid_at(directory: Path) -> int:
    return int(wait_for(lambda: [*directory.glob("*.pid")], IN_TIME_S, "no call began")[0].stem)


def test_tiny_calls_share_jobs_and_leave_none(node: LocalNode, pool: Executor) -> None:
    with node.client(IN_TIME_S) as client:
        before = client.kv.put("mark", b"").revision
        futures = {pool.submit(pow, number, exp=2): number for number in range(1500)}
        assert list(pool.map(lambda a, b: a + b, range(1500), range(9999))) == [*range(0, 3000, 2)]
        assert all(each.result() == futures[each] ** 2 for each in as_completed(futures))
        assert client.kv.put("mark", b"").revision - before < 1000
        wait_for(lambda: not client.queue("pool.queue").view().jobs, IN_TIME_S, "jobs are left")


def test_a_bad_call_fails_only_its_own_future(pool: Executor, tmp_path: Path) -> None:
    def function(number: int) -> bytes:
        with (tmp_path / "ledger").open("a") as ledger:
            print(number, file=ledger)
        if number == 50:
            os._exit(7)
        return bytes(99_000 if number == 60 else 51_000 if number > 90 else 100 // number)

    futures = [pool.submit(function, number) for number in range(100)]
    errors = {number: each.exception() for number, each in enumerate(futures) if each.exception()}
    assert [*errors] == [0, 50]
    assert type(errors[0]) is ZeroDivisionError
    assert "100 // number" in str(errors[0].__cause__)
    assert "died 3 times, last on n1 with exit code 7" in str(errors[50])
    assert futures[60].result() == bytes(99_000)
    runs = sorted(map(int, (tmp_path / "ledger").read_text().split()))
    assert runs == sorted([*range(100), 50, 50])
    assert list(pool.map(len, [bytes(51_000)] * 9)) == [51_000] * 9


def test_calls_that_wait_can_be_cancelled(pool: Executor, tmp_path: Path) -> None:
    futures = [pool.submit(gated(tmp_path)) for _ in range(20)]
    try:
        pid_at(tmp_path)
        assert not futures[0].cancel()
        assert futures[-1].cancel()
        with pytest.raises(TimeoutError):
            next(pool.map(abs, [1], timeout=0.01))
        pool.shutdown(wait=False, cancel_futures=True)
    finally:
        (tmp_path / "open").touch()
    assert not wait(futures, IN_TIME_S).not_done
    assert futures[0].result() == "through"
    assert all(each.cancelled() for each in futures[4:])
    with pytest.raises(RuntimeError, match="after shutdown"):
        pool.submit(abs, 1)


def test_an_interrupt_kills_the_running_calls(pool: Executor, tmp_path: Path) -> None:
    future = pool.submit(gated(tmp_path))
    pid = pid_at(tmp_path)
    with pytest.raises(KeyboardInterrupt), pool:
        raise KeyboardInterrupt
    assert isinstance(future.exception(), BrokenExecutor)
    wait_for(lambda: not psutil.pid_exists(pid), IN_TIME_S, "the call runs on")


ESCAPES = ["timeout 600 sleep 600", "setsid sleep 600", "setsid sh -c 'sleep 600 &'"]


def start_commands(directory: Path) -> Callable[[], None]:
    """A function that starts commands outside its process group. They all keep `lock` locked, so
    the function fails while a command of an earlier call is left."""

    def function() -> None:
        with (directory / "lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            for command in ESCAPES:
                script = f"{command} &".replace("sleep 600", 'sh -c "echo; exec sleep 600"')
                shell = ["sh", "-c", script]
                started = subprocess.Popen(shell, stdout=subprocess.PIPE, pass_fds=[lock.fileno()])
                assert started.stdout is not None
                assert started.stdout.readline()

    return function


def has_commands(directory: Path) -> bool:
    with (directory / "lock").open() as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False


@pytest.mark.parametrize("kill", [os.kill, os.killpg])
def test_the_commands_of_a_killed_call_end_before_it_is_repeated(
    pool: Executor, tmp_path: Path, kill: Callable[[int, int], None]
) -> None:
    start = start_commands(tmp_path)
    future = pool.submit(lambda: (start(), kill(os.getpid(), signal.SIGKILL)))
    assert "died 3 times, last on n1 with signal 9" in str(future.exception(IN_TIME_S))
    assert not has_commands(tmp_path)


@pytest.mark.parametrize("depth", [0, 2])
def test_a_cancellation_ends_the_commands_of_a_call_and_of_its_nested_calls(
    node: LocalNode, tmp_path: Path, depth: int
) -> None:
    start, wait_for_ever = start_commands(tmp_path), gated(tmp_path)

    def descend(levels: int) -> object:
        if not levels:
            return start(), wait_for_ever()
        return library.Client().executor("pool").submit(descend, levels - 1).result()

    with node.client(IN_TIME_S) as client, client.executor("pool") as pool:
        pool.submit(descend, depth)
        pid_at(tmp_path)
        assert has_commands(tmp_path)
        pool.cancel_all()
    wait_for(lambda: not has_commands(tmp_path), IN_TIME_S, "a command runs on")


def test_calls_that_wait_for_their_own_pool_need_one_process_for_each_level(pool: Executor) -> None:
    def leaves(levels: int) -> list[int]:
        if not levels:
            return [os.getpid()]
        with library.Client() as cluster, cluster.executor("pool") as inner:
            return [pid for pids in inner.map(leaves, [levels - 1] * 2) for pid in pids]

    pids = [pid for each in pool.map(leaves, [4] * 3, timeout=4 * IN_TIME_S) for pid in each]
    assert len(pids) == 3 * 2**4
    assert len(set(pids)) <= 2 * 5


def test_an_extra_process_ends_although_a_call_has_left_a_thread(
    pool: Executor, tmp_path: Path
) -> None:
    wait_for_ever = gated(tmp_path)

    def leave_thread() -> int:
        threading.Thread(target=threading.Event().wait).start()
        return os.getpid()

    def nest() -> int:
        with library.Client() as cluster, cluster.executor("pool") as inner:
            return inner.submit(leave_thread).result()

    pool.submit(wait_for_ever)  # it occupies the other process
    pid_at(tmp_path)
    assert any(map(child._serves_futures, threading.enumerate())), "these may take any time"
    pid = pool.submit(nest).result(IN_TIME_S)
    pool.cancel_all()
    wait_for(lambda: not psutil.pid_exists(pid), 3 * IN_TIME_S, "the extra process runs on")


def test_an_endless_recursion_of_nested_calls_fails(pool: Executor) -> None:
    def descend() -> None:
        with library.Client() as cluster, cluster.executor("pool") as inner:
            inner.submit(descend).result()

    assert "nested over 64 deep" in str(pool.submit(descend).exception(8 * IN_TIME_S))


def test_joblib_uses_the_pool_from_within_its_calls(pool: Executor) -> None:
    def total(count: int) -> int:
        joblib = importlib.import_module("joblib")
        importlib.import_module("muster.joblib")
        with joblib.parallel_config(backend="muster", pool="pool"):
            return sum(joblib.Parallel()(joblib.delayed(abs)(-each) for each in range(count)))

    assert list(pool.map(total, range(2, 6), timeout=2 * IN_TIME_S)) == [1, 3, 6, 10]


def test_a_script_sends_its_classes_and_waits_at_its_exit(node: LocalNode) -> None:
    command = [sys.executable, "-c", SCRIPT, str(node.socket)]
    assert subprocess.check_output(command, text=True, timeout=IN_TIME_S) == "Point(x=4)\n"


def test_an_interrupt_ends_a_script_that_has_no_with_block(node: LocalNode) -> None:
    command = [sys.executable, "-c", INTERRUPTED, str(node.socket)]
    done = subprocess.run(command, capture_output=True, timeout=IN_TIME_S, check=False)
    assert done.stderr.endswith(b"KeyboardInterrupt\n")
    with node.client(IN_TIME_S) as client:
        wait_for(lambda: not client.queue("pool.queue").view().jobs, IN_TIME_S, "jobs are left")


def test_a_call_from_an_atexit_handler_is_refused(node: LocalNode) -> None:
    command = [sys.executable, "-c", AT_EXIT, str(node.socket)]
    done = subprocess.run(command, capture_output=True, timeout=IN_TIME_S, check=False)
    assert b"RuntimeError: cannot schedule new futures after interpreter shutdown" in done.stderr


def test_ordinary_functions_give_the_results_of_a_process_pool_executor(
    node: LocalNode, tmp_path: Path
) -> None:
    script = shutil.copy(Path(__file__).with_name("ordinary_functions.py"), tmp_path)
    muster(node, "run", "--pool", str(tmp_path), "--name", "single", "--processes", "1")

    def outcomes(*arguments: str) -> dict[str, list[str]]:
        command = [sys.executable, script, *arguments]
        return json.loads(subprocess.check_output(command, timeout=IN_TIME_S))

    expected = outcomes()
    assert len(expected) >= 40
    for _ in range(2):  # the first client must leave nothing behind for the second
        assert outcomes(str(node.socket), "single") == expected
    muster(node, "rm", "single")


def test_an_open_executor_refuses_a_function_that_was_patched_in_place(
    node: LocalNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (file := tmp_path / "patched.py").write_text("def answer(): return 1")
    monkeypatch.syspath_prepend(tmp_path)
    answer = importlib.import_module("patched").answer
    muster(node, "run", "--pool", str(tmp_path), "--name", "edited")
    with node.client(IN_TIME_S) as client, client.executor("edited") as pool:
        assert pool.submit(answer).result() == 1
        file.write_text("def answer(): return 2")
        answer.__code__ = (lambda: 2).__code__
        for function in (answer, lambda: -answer()):
            assert "another version of" in str(pool.submit(function).exception())
    muster(node, "rm", "edited")


def test_a_function_that_forks_answers_once(pool: Executor) -> None:
    def function(code: int) -> int:
        if pid := os.fork():
            return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        return sys.exit(code) if code else -1

    assert list(pool.map(function, range(4))) == [0, 1, 2, 3]


def test_each_call_starts_in_the_project(pool: Executor) -> None:
    def function(_: int) -> Path:
        began_in = Path.cwd()
        os.chdir("/")
        return began_in

    assert Path("/") not in list(pool.map(function, range(3)))


def test_a_callback_may_shut_the_executor_down(pool: Executor, tmp_path: Path) -> None:
    futures = [pool.submit(gated(tmp_path)) for _ in range(20)]
    futures[0].add_done_callback(lambda _: pool.shutdown())
    (tmp_path / "open").touch()
    assert not wait(futures, IN_TIME_S).not_done


def test_a_stopped_pool_is_refused_and_is_removed_with_its_queue(
    node: LocalNode, tmp_path: Path
) -> None:
    muster(node, "run", "--pool", str(tmp_path), "--name", "third", "--detach")
    with node.client(IN_TIME_S) as client:
        client.programs.stop("third")
        wait_for(lambda: "stop" in muster(node, "ps"), IN_TIME_S, "it does not stop")
        with pytest.raises(library.Conflict, match="muster start third"):
            client.executor("third")
        client.programs.remove("third")
    wait_for(lambda: "third" not in muster(node, "ps"), IN_TIME_S, "its queue is left")


def test_asyncio_runs_a_function_in_the_pool(node: LocalNode) -> None:
    async def main(name: str) -> int:
        async with library.connect(str(node.socket)) as cluster:
            with cluster.executor(name) as pool:
                return await asyncio.get_running_loop().run_in_executor(pool, pow, 2, 10)

    assert asyncio.run(main("pool")) == 1024
    with pytest.raises(BrokenExecutor, match="there is no pool other"):
        asyncio.run(main("other"))


@pytest.mark.thorough
def test_a_pool_is_applied_stopped_replaced_and_removed(
    node: LocalNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (project := tmp_path / "second").mkdir()
    (file := project / "pooled.py").write_text("def answer(): return 1")
    (table := tmp_path / "all.toml").write_text('[second]\npool = "second"\nstop-after = "1s"')
    monkeypatch.syspath_prepend(project)
    answer = importlib.import_module("pooled").answer
    muster(node, "apply", str(table), "--yes")
    with node.client(IN_TIME_S) as client, client.executor("second") as old:
        assert old.submit(answer).result() == 1
        cut_off = old.submit(gated(tmp_path))
        pid_at(tmp_path)
        muster(node, "stop", "second")
        (tmp_path / "open").touch()
        muster(node, "start", "second")
        assert cut_off.result(IN_TIME_S) == "through"

        file.write_text("def answer(): return 2")
        with pytest.raises(library.UsageError, match=r"another version of .*pooled\.py"):
            client.executor("second")
        muster(node, "run", "--pool", str(project), "--replace")
        assert "was replaced" in str(old.submit(answer).exception())
        with client.executor("second") as new:
            assert new.submit(answer).result() == 2
            muster(node, "rm", "second")
            assert isinstance(new.submit(answer).exception(), BrokenExecutor)
    assert "second" not in muster(node, "ps")


@pytest.mark.thorough
def test_the_page_leads_to_a_pool_that_runs(tmp_path: Path, network: str) -> None:
    """Its scripts for scikit-learn and Optuna are only written, because they need an index."""
    (tmp_path / ".musterignore").write_text("demo\n")  # on the page, the cluster is elsewhere
    with a_reader(tmp_path, network) as reader:
        for page in ("python/process-pools.md", "reference/pool-details.md"):
            for block in BLOCK.findall((DOCS / page).read_text(encoding="utf-8")):
                reader.read(*block)


@pytest.mark.parametrize(
    ("options", "why"),
    [
        ("--processes 2 -- true", "only a pool has `processes`"),
        ("--pool . --once", "a pool has no `once`"),
        ("--pool nowhere", "there is no such directory"),
    ],
)
def test_a_wrong_option_is_refused(node: LocalNode, options: str, why: str) -> None:
    assert why in muster(node, "run", "--name", "wrong", *options.split(), code=2)
