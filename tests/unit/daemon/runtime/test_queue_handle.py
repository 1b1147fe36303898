"""`self.cluster.queue` in an action."""

from datetime import timedelta

import numpy as np
import pytest

import muster
from muster.testing import Cluster


class Shop(muster.Agent):
    @muster.action
    async def mail(self) -> list[str]:
        mails = self.cluster.queue("mails")
        first = await mails.put("anna", kind="letter", timeout_s=5.0)
        return [first, *await mails.put_all(["ben", "ben"], in_s=timedelta(hours=1))]

    @muster.action
    async def report(self, job: str) -> str:
        mails = self.cluster.queue("mails")
        return f"{await mails.result(job)}, {(await mails.view()).counts['planned']} planned"

    @muster.action
    async def consume(self) -> None:
        await self.cluster.queue("mails").consume(print)

    @muster.action
    def plain(self) -> None:
        self.cluster.queue("mails")

    @muster.action
    async def lock(self) -> None:
        self.cluster.lock("a")


async def test_an_action_puts_jobs_and_gets_their_results(autojump_clock):
    async with Cluster(Shop, mails=muster.Queue) as cluster:
        ids = await cluster.agent("shop").call(Shop.mail)
        job = await anext(cluster.queue("mails").work("letter"))
        assert (job.id, job.data, len(set(ids))) == (ids[0], "anna", 3)
        await job.done("sent")
        assert await cluster.agent("shop").call(Shop.report, job.id) == "sent, 2 planned"


@pytest.mark.parametrize(
    ("action", "hint"),
    [("consume", "cannot take jobs"), ("plain", "only an async"), ("lock", "muster.connect")],
)
async def test_an_error_says_what_an_action_can_do(action, hint, autojump_clock):
    async with Cluster(Shop, mails=muster.Queue) as cluster:
        with pytest.raises(muster.MusterError, match=hint):
            await cluster.agent("shop").call(action)


async def test_put_all_takes_each_item_as_put_in_a_loop_would(autojump_clock):
    """The generator reuses its list, which has numpy's numbers."""

    def batches():
        batch = []
        for number in np.arange(3):
            batch[:] = [number]
            yield batch

    async with Cluster(mails=muster.Queue) as cluster:
        await cluster.queue("mails").put_all(batches())
        assert [job.data for job in (await cluster.queue("mails").view()).jobs] == [[0], [1], [2]]
