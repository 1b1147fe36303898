"""Sensors: async tasks that read something outside, and give the readings to their agent as events.

A sensor is a `runtime.driver.Source`, so the driver takes its ready events before it lets a timer
fire. An exception in a sensor ends its agent, like any other bug. So a sensor must catch the errors
that are to be expected, such as those of a network scan, and report them in its reading.

An agent declares sensors as *makers*, functions of its surroundings, so that a restarted agent
gets new ones and no two share state:

    sensors = (every(5.0, "NodeVitalsSensor", read_vitals),)

The agent gets the values that a sensor returns, unchanged. Each is an event of the agent's own, a
`Signal`, or a `Sensed` reading, which the agent routes to an action by its table `readings`.
"""

from __future__ import annotations

import abc
import inspect
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from muster.base.polling import next_poll
from muster.runtime.directives import RequestId, Sensed

if TYPE_CHECKING:
    from muster.base.world import Clock, Entropy


@dataclass(frozen=True, slots=True)
class Surroundings:
    """The services that the host gives to the shell of an agent (its sensors and `serve`).

    `post` puts an event into the agent's own mailbox. It returns False if this event, or the oldest
    one, was dropped. `is_awaited` returns whether the caller of a request still waits.
    """

    node: str
    agent: str
    clock: Clock
    entropy: Entropy
    post: Callable[[Any], bool]
    is_awaited: Callable[[RequestId], bool] = lambda _request: True


class Sensor(abc.ABC):
    """The base class of sensors: background tasks that turn something outside into events of an
    agent.

    The daemon's own components use sensors. In your agents, an `async` action in `schedules` is
    usually simpler. A subclass sets `name` and implements `next`; the agent's `sensors` lists
    functions that create one from its `Surroundings`. An exception in a sensor ends the agent.
    Sensors do not run in keyed agents.
    """

    name: str

    @abc.abstractmethod
    async def next(self) -> Any:
        """Wait for the next event, and return it. If this is cancelled, no event may be lost."""

    def next_nowait(self) -> Any | None:
        """The next event if it has happened already, or None."""
        return None


SensorMaker = Callable[[Surroundings], Sensor]
"""A function that makes a sensor from the agent's surroundings. A sensor class whose constructor
takes only the surroundings will do."""

Read = Callable[[], Any] | Callable[[], Awaitable[Any]]


class PeriodicSensor(Sensor):
    """A sensor that calls a function at a fixed interval. Create it with `muster.every`.

    The first reading comes at a random time within one period. Readings do not drift, and those
    that fall due during a slow one are skipped. A reading of None is not reported.
    """

    def __init__(
        self,
        name: str,
        period_s: float,
        read: Read,
        surroundings: Surroundings,
        *,
        at_looks: bool = False,
    ) -> None:
        """`read` takes no arguments, and returns the reading or an awaitable of it. `period_s` is
        in seconds. `at_looks` aligns the readings with the daemon's own periodic checks."""
        assert period_s > 0
        self.name = name
        self._period_s = period_s
        self._read = read
        self._clock = surroundings.clock
        # The first instant is random, so that agents that start together do not read together.
        rng = surroundings.entropy.stream(f"{surroundings.agent}/{name}")
        self._due = self._clock.now() + period_s * rng.random()
        if at_looks:
            self._due = next_poll(self._due, 1.0)  # the node wakes once in each second

    async def next(self) -> Any:
        """Wait for the next reading, and return it as a `Sensed` event."""
        while True:
            await self._clock.sleep_until(self._due)
            reading = self._read()
            if inspect.isawaitable(reading):
                reading = await reading
            missed = max(0, int((self._clock.now() - self._due) / self._period_s))
            self._due += (missed + 1) * self._period_s
            if reading is not None:
                return Sensed(self.name, reading)


def every(period_s: float, name: str, read: Read) -> SensorMaker:
    """Declare a sensor that calls `read` every `period_s` seconds. To run an action periodically,
    use `muster.Every` instead.

    `read` returns the arguments for the action that the agent's `readings` has under `name`, or
    None to report nothing. It runs in the runtime's trio loop, so it must not block or use asyncio.

        class Load(muster.Agent):
            @muster.action
            def note(self, load: float) -> None:
                print("the load is", load)

            sensors = (muster.every(5.0, "load", lambda: {"load": os.getloadavg()[0]}),)
            readings = {"load": note}
    """
    return lambda surroundings: PeriodicSensor(name, period_s, read, surroundings)


def at_polls(period_s: float, name: str, read: Read) -> SensorMaker:
    """Declare a component's sensor, which reads when the node wakes for its polls anyway
    (`base.polling`). Users may have thousands of agents, which should not read together."""
    return lambda surroundings: PeriodicSensor(name, period_s, read, surroundings, at_looks=True)


at_looks = at_polls
"""Its name in earlier releases."""
