"""Jobs through the public client, beside Celery and Dramatiq on Redis.

Run by `make bench NAME=jobs`, as root. Three real daemons with their workers share this machine
with the peers, in a network namespace with only a loopback. The first run installs the peers from
PyPI into ~/.cache/muster-peers. Producers ask the leader, the queue runs on a follower, and the
consumers are spread over the nodes.

A turn lasts from the first put until the last job has run. Each job writes its number to a pipe,
and each number must arrive once. A synced peer has Redis sync each change (`appendfsync always`),
and acknowledges a job after its work.
"""

from __future__ import annotations

import argparse
import functools
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from muster.agents.commands.packing import packed
from muster_protocol.programs.records import Program, Task
from support.comparison.report import Headline
from support.comparison.running import Comparison, add_options, parse, run
from support.comparison.servers import Programs, redis
from support.comparison.sides import Side
from support.drivers.producers import CONSUMERS, queue_name

CELLS: Final = {
    "one": "8 threads put jobs, one consumer",
    "eight": "8 threads put jobs, eight consumers",
    "put_all": "one thread puts jobs with `put_all` (the peers: in a loop), one consumer",
    "latency": "one job at a time, from its put until it has run",
}

SNAPSHOT: Final = "only Redis's last snapshot, which is taken after a minute to an hour"
ONE_DISK: Final = "each job, on one disk; down until that host is back"
SYNCED_REDIS: Final = functools.partial(redis, is_synced=True)

CELERY: Final = Side(
    driver="celery_jobs",
    servers=functools.partial(redis, is_synced=False),
    packages=("celery", "kombu", "redis"),
    programs=("redis-server",),
    after_process="a consumer loses its running job; Redis keeps only its last snapshot",
    after_host=SNAPSHOT,
)
DRAMATIQ: Final = replace(
    CELERY,
    driver="dramatiq_jobs",
    packages=("dramatiq", "redis"),
    after_process="a consumer's jobs run again; Redis keeps only its last snapshot",
)
PEERS: Final = {
    "celery": CELERY,
    "celery-synced": replace(
        CELERY,
        servers=SYNCED_REDIS,
        environment={"ACKS_LATE": "1"},
        after_process="each job; those of a killed worker run again after an hour",
        after_host=ONE_DISK,
    ),
    "dramatiq": DRAMATIQ,
    "dramatiq-synced": replace(
        DRAMATIQ,
        servers=SYNCED_REDIS,
        after_process="each job; a consumer's jobs run again after a minute or more",
        after_host=ONE_DISK,
    ),
}
HEADLINES: Final = (
    Headline("jobs/s, one consumer ÷ Celery", "one", "celery"),
    Headline("jobs/s, eight consumers ÷ Celery", "eight", "celery"),
    Headline("jobs/s with `put_all` ÷ Celery", "put_all", "celery"),
)


def programs(directory: Path, cells: Sequence[str]) -> Programs:
    file = directory / "bench_jobs.py"
    file.write_text("import muster\n\n\nclass Jobs(muster.Queue):\n    pass\n")
    agent, code = packed(str(file), "")
    return {queue_name(CONSUMERS[cell]): (Program(task=Task(agent=agent)), code) for cell in cells}


JOBS: Final = Comparison(
    name="jobs",
    driver="muster_jobs",
    after_process="each job; a consumer's jobs run again after their lease of 30 s",
    after_host="each job, on two of three disks; another host goes on",
    programs=programs,
    peers=PEERS,
    title=CELLS.__getitem__,
    headlines=HEADLINES,
)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cells", nargs="+", choices=list(CELLS), default=list(CELLS))
    add_options(parser, list(PEERS), rounds=5, seconds=3.0)
    return run(JOBS, parse(parser))


if __name__ == "__main__":
    sys.exit(main())
