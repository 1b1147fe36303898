"""The interfaces of a node to the outside (clock, randomness, threads), and `World` with all of
them.

`node.py` needs only a configuration and a `World`. So the same node runs on a real host and, by the
hundred, in the simulator.
"""

from __future__ import annotations

import hashlib
import random
import secrets
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Final, Protocol, TypeVar, cast

import msgspec
import trio

from muster.base.locks import take
from muster.base.syncing import Syncer, SyncThread
from muster_protocol.errors import RemoteError

if TYPE_CHECKING:
    from muster.base.endpoints import Network
    from muster.base.files import Files
    from muster.base.host_load import Signs, Vitals
    from muster.base.installation import Installation


# --- clock ----------------------------------------------------------------------------------------
# The clock interface: the only place that reads a clock or waits for time to pass.
#
# Every wait of the daemon goes through a `Clock`. So the simulator can pause, slow or step a node,
# and no test ever sleeps. There are three clocks: monotonic time for all deadlines; wall time for
# operators and records, which may jump and drift; and boot time, which also counts while the host
# is suspended.


class Clock(Protocol):
    """The clocks of one node."""

    def now(self) -> float:
        """Monotonic seconds from an arbitrary origin."""

    def wall(self) -> float:
        """Seconds since 1970 by this host's clock."""

    def boot(self) -> float:
        """Seconds of CLOCK_BOOTTIME, which counts while the host is suspended."""

    async def sleep(self, seconds: float) -> None:
        """Wait. A negative duration is a plain checkpoint."""

    async def sleep_until(self, instant: float) -> None:
        """Wait until `now()` reaches `instant`."""

    def move_on_after(self, seconds: float) -> trio.CancelScope:
        """A scope that is cancelled after `seconds`. Check `cancelled_caught`."""

    def move_on_at(self, instant: float) -> trio.CancelScope:
        """A scope that is cancelled when `now()` reaches `instant`."""


class TrioClock:
    """The clock of the trio run: real time, or virtual under `trio.testing.MockClock`."""

    def now(self) -> float:
        return trio.current_time()

    def wall(self) -> float:
        return time.time()

    def boot(self) -> float:
        return time.clock_gettime(time.CLOCK_BOOTTIME)

    async def sleep(self, seconds: float) -> None:
        await trio.sleep(max(0.0, seconds))

    async def sleep_until(self, instant: float) -> None:
        await trio.sleep_until(instant)

    def move_on_after(self, seconds: float) -> trio.CancelScope:
        return trio.move_on_after(seconds)

    def move_on_at(self, instant: float) -> trio.CancelScope:
        return trio.CancelScope(deadline=instant)


class RunClock(TrioClock):
    """The clock of the present trio run alone. Its `now` is one call instead of four, and a write
    calls it some twenty times."""

    def __init__(self) -> None:
        self.now = trio.lowlevel.current_clock().current_time  # type: ignore[method-assign]


class BootClock(TrioClock):
    """Counts on CLOCK_BOOTTIME. trio's own time stands still while the host is suspended, so a wait
    that was under way then ends too late."""

    def now(self) -> float:
        return self.boot()

    async def sleep_until(self, instant: float) -> None:
        await self.sleep(instant - self.now())

    def move_on_at(self, instant: float) -> trio.CancelScope:
        return self.move_on_after(max(0.0, instant - self.now()))


# --- entropy --------------------------------------------------------------------------------------
# The entropy interface: the only place that generates random numbers.
#
# Decisions (which peer to probe, how long to wait) use named random streams. So one more random
# number in one component does not change the sequence of another under the same seed. Keys,
# identities and salts come from `token_bytes`.

RngState = tuple[int, tuple[int, ...], float | None]
"""The state of a generator, as from `random.Random.getstate`."""


class Entropy(Protocol):
    """The random sources of one node."""

    def stream(self, name: str) -> random.Random:
        """A separate generator for the component called `name`."""

    def token_bytes(self, count: int) -> bytes:
        """`count` bytes for identities, salts and keys."""


class SystemEntropy:
    """The operating system's randomness."""

    def stream(self, name: str) -> random.Random:
        return random.Random(secrets.token_bytes(16) + name.encode())

    def token_bytes(self, count: int) -> bytes:
        return secrets.token_bytes(count)


class SeededEntropy:
    """Deterministic: the same seed and name give the same stream in every process."""

    def __init__(self, seed: str) -> None:
        self._seed = seed
        self._tokens = self.stream("token_bytes")

    def stream(self, name: str) -> random.Random:
        digest = hashlib.sha256(f"{self._seed}/{name}".encode()).digest()
        return random.Random(int.from_bytes(digest, "big"))

    def token_bytes(self, count: int) -> bytes:
        return self._tokens.randbytes(count)


def rng_state(rng: random.Random) -> RngState:
    """The generator's state for the flight recorder; `rng_of` restores it."""
    version, numbers, gauss = rng.getstate()
    return (version, tuple(numbers), gauss)


def rng_of(state: RngState) -> random.Random:
    """A generator with this state. Errors: RemoteError if the state is invalid."""
    rng = random.Random()
    try:
        rng.setstate(state)
    except (TypeError, ValueError, OverflowError) as error:
        raise RemoteError("garbage", f"no state of a generator: {error}") from error
    return rng


# --- offload --------------------------------------------------------------------------------------
# The interface for work outside the event loop: syncs, hashes and encodings that would block it.
#
# In the simulator such work is an event with a simulated duration. With a real thread there,
# virtual time would run ahead (a 2 ms fsync took up to 383 virtual seconds).

T = TypeVar("T")


class Offload(Protocol):
    """Runs blocking functions without blocking the event loop."""

    async def run(self, work: Callable[[], T], *, kind: str) -> T:
        """Return the result of `work()` or raise its exception. `kind` names the work ("fsync",
        "hash") for statistics and for its duration in the simulator.

        Cancellation: the call still waits until the work has ended, so that no abandoned thread
        ever touches a file.
        """


SYNC: Final = "fsync"
"""The kind of work that clients may wait for, such as a write of shared data."""

PAGE_LOADS: Final = "page-loads"
PAGE_SCANS: Final = "page-scans"
PAGE_WRITES: Final = "page-writes"
"""Each kind of work on the agents' database has one thread of its own."""

LOG_SEARCHES: Final = "log-searches"
"""All searches share one thread. More would take the interpreter's lock from the event loop."""


class ThreadOffload:
    """The real implementation: trio's worker threads, with a limit, and one own thread for syncs.

    A host may run out of threads (`TasksMax`, `pids.max`). The thread for syncs starts with the
    first call, and does all work while there is no other one.
    """

    THREADS_MAX = 4
    """One thread for a snapshot, one for the recorder, and two spare ones. More would not help: the
    kernel queues syncs anyway."""

    def __init__(self) -> None:
        self._limiter = trio.CapacityLimiter(self.THREADS_MAX)
        self._own_limiters = {
            kind: trio.CapacityLimiter(1)
            for kind in (PAGE_LOADS, PAGE_SCANS, PAGE_WRITES, LOG_SEARCHES)
        }
        self._syncs: SyncThread | None = None
        """It gets only work in Python. The journal has a thread of its own (`World.syncer`)."""
        self._lock = trio.Lock()

    async def run(self, work: Callable[[], T], *, kind: str) -> T:
        """Errors: LocalError if not even the first thread can be started."""
        if self._syncs is None:
            self._syncs = SyncThread("muster-sync")
        syncs = self._syncs
        if kind == SYNC:
            return await self._run_in(syncs, work)
        has_begun = False

        def begin() -> T:
            nonlocal has_begun
            has_begun = True
            return work()

        try:
            limiter = self._own_limiters.get(kind, self._limiter)
            return await trio.to_thread.run_sync(begin, limiter=limiter)
        except RuntimeError:
            if has_begun:
                raise
        return await self._run_in(syncs, work)

    async def _run_in(self, syncs: SyncThread, work: Callable[[], T]) -> T:
        await take(self._lock)
        try:
            syncs.begin(work, kind=SYNC)
            return cast("T", await syncs.finish())
        finally:
            self._lock.release()


# --- world ----------------------------------------------------------------------------------------


class World(msgspec.Struct, frozen=True):
    """The interfaces of one node."""

    clock: Clock
    entropy: Entropy
    network: Network
    files: Files
    offload: Offload
    syncer: Syncer
    """For the journal alone."""
    vitals: Vitals
    signs: Signs
    installation: Installation | None = None
    """None in a simulation."""
    configure_keeper: Callable[[bytes], None] | None = None
    """Gives this host's keeper its settings. It blocks, and raises OSError. None in a simulation
    without keepers."""
    placed: int = 0
    """The wall time at which the state directory came to this machine. 0 in a simulation."""
