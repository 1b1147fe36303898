"""The two sides of `benchmarks/steps.py`: an agent, and as a program, the workflows of DBOS.

Both run turns of `count` steps, each with a result of 1 kB, and return the number of its bytes.
"""

import asyncio
import sys
import time

import muster

RESULT = "x" * 1_000


async def work() -> str:
    return RESULT


class Steps(muster.Agent):
    keyed = True

    @muster.action(durable=True, timeout_s=300)
    async def turn(self, count: int) -> int:
        return sum([len(await muster.step(str(number), work)) for number in range(count)])


async def steps_per_s(turn, callers, count, seconds):
    """Each caller runs one turn after the other. `turn` takes the caller's number and `count`."""
    began = time.perf_counter()

    async def call(caller):
        steps = 0
        while time.perf_counter() < began + seconds:
            assert await turn(caller, count) == count * len(RESULT)
            steps += count
        return steps

    return sum(await asyncio.gather(*map(call, range(callers)))) / (time.perf_counter() - began)


async def serve_dbos(url):
    """Answer each line `CALLERS COUNT SECONDS` with the steps a second."""
    from dbos import DBOS

    DBOS(config={"name": "bench", "system_database_url": url, "log_level": "ERROR"})
    step = DBOS.step()(work)

    @DBOS.workflow()
    async def turn(_caller, count):
        return sum([len(await step()) for _ in range(count)])

    DBOS.launch()
    while line := await asyncio.to_thread(sys.stdin.readline):
        callers, count, seconds = line.split()
        print(await steps_per_s(turn, int(callers), int(count), float(seconds)), flush=True)
    DBOS.destroy()


if __name__ == "__main__":
    asyncio.run(serve_dbos(sys.argv[1]))
