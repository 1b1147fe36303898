"""Back up a cluster under load, cut the power of all its hosts, and restore it on three new ones.

Clients write to a stack, the store, an agent and a queue during the backup. Each write that was
acknowledged before it began must come back, and none twice.
"""

import contextlib
import itertools
import time

from hostkit import images
from hostkit.booted import SECRET
from hostkit.cluster import each
from hostkit.ledger import Ledger, repeated
from hostkit.visitor import Visitor
from hostkit.waiting import until
from systemd import shop

WRITES = 100
"""Each client has made this many before the backup."""

FILL = "create table filler as select repeat(md5(n::text), 30) t from generate_series(1, 120000) n"
CHECKSUM = "select count(*), sum(hashtext(t)) from filler"

QUEUE = "import muster\n\nclass Backlog(muster.Queue):\n    pass\n"
AGENT = """\
import msgspec, muster

class State(msgspec.Struct, frozen=True):
    numbers: tuple[int, ...] = ()

class Params(msgspec.Struct, frozen=True):
    number: int = 0

@muster.action(name="Add", params=Params)
def add(state, params, context):
    return State((*state.numbers, params.number)), ()

@muster.action(name="Read", params=Params)
def read(state, params, context):
    return state, (context.reply(state.numbers),)

class Tally(muster.Agent):
    state_schema = State
    actions = (add, read)
"""
CONSUMER = """
import muster

queue = muster.Client().queue("backlog")
queue.put("end")
for job in queue.work():
    job.done()
    if job.data == "end":
        break
    print(job.data)
"""


def sql(cluster, query):
    holder = cluster.named(cluster.run("muster where shop").split()[0])
    return holder.run(f"podman exec muster-shop-0-db psql -h 127.0.0.1 -qAt -c '{query}'")


def test_new_hosts_get_all_that_was_acknowledged_before_the_backup(lab):
    old = lab.booted()
    old.form(shop.WORKER)
    images.load(old, *shop.IMAGES)
    shop.apply(old.up)
    for name, text in (("tally", AGENT), ("backlog", QUEUE)):
        old.up.write(f"/opt/{name}.py", text)
        old.run(f"muster run /opt/{name}.py")
    old.run("muster shared add bans 192.0.2.7")
    sql(old, FILL)
    checksum = sql(old, CHECKSUM)

    with contextlib.ExitStack() as stack:
        one, two, three = (stack.enter_context(host.client()) for host in old)
        writers = {
            "store": lambda x: one.kv.put(f"numbers/{x}", b"%d" % x, expected=0),
            "agent": lambda x: two.agent("tally").call("Add", number=x),
            "queue": lambda x: three.queue("backlog").put(x),
        }
        writes, rows = Ledger(), stack.enter_context(shop.visitor())
        for kind, write in writers.items():
            stack.enter_context(Visitor(write, kind, writes, tokens=itertools.count(), errors=()))
        until(lambda: all(len(writes.of(kind)) >= WRITES for kind in writers), "too few writes")
        until(lambda: len(rows.acknowledged()) >= WRITES, "too few rows")
        writes, rows, began = writes.acknowledged(), rows.acknowledged(), time.time()
        old.run("muster backup /shared/vault")
        lab.report(f"the backup took {time.time() - began:.1f} s")
    old.run(f"cp -p {SECRET} /shared/secret")
    each(old, lambda host: host.cut_power())

    new = lab.booted()
    images.load(new, *shop.IMAGES)
    began = time.time()
    new.run(f"muster restore /shared/vault --secret-file /shared/secret {shop.WORKER}")
    for host in new[1:]:
        host.run(f"muster join {new.up.address} {shop.WORKER} </shared/secret")
    new.run("muster restore /shared/vault --yes")
    lab.report(f"the restore took {time.time() - began:.1f} s")

    jobs = new.run(f"/usr/lib/muster/bin/python3 -c '{CONSUMER}'")
    with new.up.client() as client:
        pages = (client.kv.list(f"numbers/{digit}") for digit in range(10))  # each has 1,000 keys
        kept = {
            "store": [int(entry.value) for page in pages for entry in page.entries],
            "agent": client.agent("tally").call("Read"),
            "queue": list(map(int, jobs.split())),
        }
    for kind, numbers in kept.items():
        assert not writes.of(kind).lost(numbers)
        assert not repeated(numbers)
    assert not shop.lost(rows)
    assert sql(new, CHECKSUM) == checksum
    assert new[2].run("muster shared get bans") == "192.0.2.7\n"
    new.await_healthy()
