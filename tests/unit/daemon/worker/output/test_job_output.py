"""Each byte of a job reaches its reader, or the reader knows how many are missing."""

from __future__ import annotations

import pytest
import trio
import trio.testing

from muster.base.world import TrioClock
from muster.worker.output.job_output import (
    BUFFER_BYTES_MAX,
    FIRST_READ_TIMEOUT_S,
    READER_TIMEOUT_S,
    TAKEOVER_AFTER_S,
    JobOutput,
)
from muster_protocol.base.wire.framing import encode
from muster_protocol.worker.messages import Output

Clock = trio.testing.MockClock
CHUNK = bytes(range(256)) * 256


@pytest.fixture
async def job() -> JobOutput:
    return JobOutput(TrioClock())


async def write(job: JobOutput, chunks: int) -> None:
    for _ in range(chunks):
        await job.write(CHUNK)
    job.end()


async def test_a_lost_answer_comes_again(autojump_clock: Clock, job: JobOutput) -> None:
    await job.write(b"one")
    await job.write(b"\xff", is_error=True)
    one = Output(b"one\xff", 0, is_last=False, errors=((3, 4),))
    assert await job.read(0) == await job.read(0) == one
    assert await job.read(4) == Output(b"", 4, is_last=False)
    await job.write(b"\r\n")
    job.end()
    assert await job.read(4) == Output(b"\r\n", 4, is_last=True)


async def test_a_job_waits_for_its_reader(
    autojump_clock: Clock, job: JobOutput, nursery: trio.Nursery
) -> None:
    """Also for one that asks for the same output again, because it cannot go on yet."""
    nursery.start_soon(write, job, 100)
    output = await job.read(0)
    got = b""
    while not output.is_last:
        got += output.data
        for _ in range(3):
            output = await job.read(len(got))
            assert output.at == len(got)
            await trio.sleep(0.8 * READER_TIMEOUT_S)
    got += output.data
    assert got == 100 * CHUNK


async def test_a_second_reader_takes_nothing_from_the_first(
    autojump_clock: Clock, job: JobOutput, nursery: trio.Nursery
) -> None:
    nursery.start_soon(write, job, 100)
    output = await job.read(0)
    got = b""
    while not output.is_last:
        got += output.data
        output = await job.read(len(got))
        assert output.at == len(got)
        assert (await job.read(0)).data == b""
    assert got + output.data == 100 * CHUNK
    assert await job.read(0) == Output(b"", 100 * len(CHUNK), is_last=True)


async def test_a_reader_follows_one_that_is_gone(autojump_clock: Clock, job: JobOutput) -> None:
    """Such as after Ctrl-C. The job may end meanwhile."""
    await job.write(b"one two")
    await job.read(0)
    await job.read(4)
    job.end()
    assert await job.read(0) == Output(b"", 0, is_last=False)
    await trio.sleep(TAKEOVER_AFTER_S)
    assert await job.read(0) == Output(b"two", 4, is_last=True)


@pytest.mark.parametrize("asks", [0, 1])
async def test_a_job_goes_on_without_a_reader(
    autojump_clock: Clock, job: JobOutput, asks: int
) -> None:
    began = trio.current_time()
    for _ in range(asks):
        await job.read(0)
    await write(job, 100)
    assert trio.current_time() - began < (FIRST_READ_TIMEOUT_S, READER_TIMEOUT_S)[asks] + 1.0
    output = await job.read(7)
    assert (output.at, output.is_last) == (100 * len(CHUNK) - BUFFER_BYTES_MAX, True)
    assert (100 * CHUNK).endswith(output.data)


async def test_small_pieces_of_standard_error_fit_an_answer(
    autojump_clock: Clock, job: JobOutput
) -> None:
    for n in range(100_000):
        await job.write(b"x" * 10, is_error=n % 3 > 0)
    output = await job.read(0)
    assert len(encode(output)) < BUFFER_BYTES_MAX + 1_000
    assert output.errors[1][1] - output.errors[1][0] == 20


async def test_the_end_of_a_job_does_not_wait(autojump_clock: Clock, job: JobOutput) -> None:
    while len((await job.read(0)).data) < BUFFER_BYTES_MAX:
        await job.write(CHUNK)
    job.drain()
    began = trio.current_time()
    await write(job, 1)
    assert trio.current_time() == began
    assert len((await job.read(0)).data) == BUFFER_BYTES_MAX + len(CHUNK)
