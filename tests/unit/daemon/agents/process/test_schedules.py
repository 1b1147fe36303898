"""Each schedule counts its own failures."""

import pytest

import muster
from muster.testing import Cluster

broken = set()


def fetch_from(shop):
    if shop in broken:
        raise OSError("wrong password")


def syncing(*, is_async, **options):
    class Sync(muster.Agent):
        async def fetch_async(self, shop: str) -> None:
            fetch_from(shop)

        def fetch_plain(self, shop: str) -> None:
            fetch_from(shop)

        fetch = muster.action(**options)(fetch_async if is_async else fetch_plain)
        schedules = (
            muster.Every(10.0, fetch, {"shop": "north"}),
            muster.Every(10.0, fetch, {"shop": "south"}),
        )

    return Sync


@pytest.mark.parametrize(
    "options",
    [
        {"is_async": False},
        {"is_async": True},
        {"is_async": True, "retries": 1},
        {"is_async": True, "exclusive": True},
    ],
    ids=["plain", "async", "retried", "turn"],
)
async def test_the_success_of_one_schedule_hides_no_failure_of_another(options, autojump_clock):
    broken.add("north")
    async with Cluster(syncing(**options)) as cluster:
        await cluster.advance(45.0)
        (problem,) = cluster._agents.problems().values()
        assert "shop=north has failed 4 times: OSError: wrong password" in problem
        broken.clear()
        await cluster.advance(10.0)
        assert not any(cluster._agents.problems().values())
