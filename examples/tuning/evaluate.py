"""Teach the variable with questions whose answers are known: `python evaluate.py 200`.

The pool asks the model and grades its answers. This script only connects the pool and the variable.
"""

import argparse
import asyncio
import random

import muster
from program import is_correct

AT_ONCE = 4
"""Trials in flight. More keep a large pool busy, but each is chosen with fewer results."""

CAPITALS = {
    "Austria": "Vienna", "Cuba": "Havana", "Egypt": "Cairo", "France": "Paris", "Greece": "Athens",
    "Italy": "Rome", "Japan": "Tokyo", "Kenya": "Nairobi", "Norway": "Oslo", "Peru": "Lima",
}  # fmt: skip

QUESTIONS = {
    **{f"What is the capital of {country}?": city for country, city in CAPITALS.items()},
    **{f"What is {a} plus {b}?": str(a + b) for a in (2, 5, 8) for b in (3, 4, 7)},
}


async def evaluate(cluster: muster.AsyncClient, trials: int) -> list[bool]:
    """Returns the result of each trial."""
    knobs = cluster.variable("knobs")
    slots = asyncio.Semaphore(AT_ONCE)

    async def try_one(question: str, expected: str) -> bool:
        async with slots:
            trial = await knobs.ask()
            result = await asyncio.wrap_future(
                pool.submit(is_correct, trial.value, question, expected)
            )
            await trial.tell(result)
            return result

    with cluster.executor("graders") as pool:
        examples = random.choices(list(QUESTIONS.items()), k=trials)
        return await asyncio.gather(*(try_one(*example) for example in examples))


async def main(trials: int) -> None:
    async with muster.connect() as cluster:
        results = await evaluate(cluster, trials)
        half = trials // 2
        print(f"correct: {sum(results[:half])} of the first {half} answers, ", end="")
        print(f"and {sum(results[half:])} of the last {trials - half}")
        print("best:", await cluster.variable("knobs").best())


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("trials", type=int)
    asyncio.run(main(parser.parse_args().trials))
