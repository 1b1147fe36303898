"""pydantic-ai's own conformance suite for durable engines, on the real attempts of a turn."""

import asyncio
import itertools

import pytest
from pydantic_ai.durable_exec.conformance import DurableEngineSuite, EngineRun

from muster.pydantic_ai import SavedSteps
from muster.runtime._saved_steps import Attempt, StepLog
from muster_protocol.agents.journal import SavedStep
from muster_protocol.base.wire.framing import Decoder, encode


class Engine:
    """Runs an agent as one attempt. A recovery is another attempt, with the saved steps."""

    name = "muster"

    def __init__(self):
        self.runs = {}

    def durability(self):
        return SavedSteps()

    async def run(self, agent, prompt, steps=()):
        log = StepLog("agent", "turn", dict(steps))
        id_ = str(len(self.runs))
        self.runs[id_] = agent, prompt, log
        try:
            output = (await asyncio.create_task(Attempt(log).run(agent.run(prompt)))).output
        except Exception as error:  # noqa: BLE001 (the suite judges it)
            output = error
        run = EngineRun(id_, output)
        for name, step in log.steps.items():
            (run.units if step.has_ended else run.failed).append(name.removeprefix(agent.name))
        return run

    async def recover(self, run, *, after=None):
        agent, prompt, log = self.runs[run.id]
        kept = itertools.islice(log.steps.items(), after)
        reloaded = [(name, Decoder(SavedStep).decode(encode(step))) for name, step in kept]
        return await self.run(agent, prompt, reloaded)


class TestMuster(DurableEngineSuite):
    """It lists no exception in `support`, so each case has to pass in full."""

    @pytest.fixture
    def anyio_backend(self):
        return "asyncio"

    @pytest.fixture
    def engine(self):
        return Engine()
