"""A release with `start-first` costs visitors nothing, and they never see a bad one.

A laptop releases Django with PostgreSQL, uploads, a worker and a cron job to three booted hosts.
Each release has a new migration, and some a new image. Visitors outside the hosts read and write
through the ingress, both directly and through the project's own nginx.
"""

import contextlib
import itertools
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from wsproto import ConnectionType, WSConnection, events

from acceptance.releases.shop import NAMES, START_FIRST, VISITORS, ReplicatedShop, Shop
from hostkit import faults, packages
from hostkit.host import Service
from hostkit.ledger import Period, overlapping
from hostkit.visitor import Visitor, Website
from hostkit.waiting import until
from systemd import earlier

LAST_LINES = {
    "missing-import": "No module named 'a_forgotten_package'",
    "failing-check": "the cache is not configured",
    "failing-migration": "the column cannot be converted",
    "hung-migration": "waiting for a service that never replies",
}
STEPS = ("migration", "candidate", "drain", "worker")


def cases(*axes, short):
    """All combinations. Those that `short` lacks are only in the long form."""
    return [
        pytest.param(*case, marks=() if case in short else pytest.mark.soak)
        for case in itertools.product(*axes)
    ]


def assert_unnoticed(ledger, *releases):
    """No request has failed, each visitor has seen these releases in this order, and neither the
    database nor the group has restarted."""
    assert not ledger.failed()
    for service in VISITORS:
        seen = [x for x, _ in itertools.groupby(x.answer["release"] for x in ledger.of(service))]
        if service == "GET direct.test":  # the ingress keeps its connections for reads alive
            assert list(dict.fromkeys(seen)) == list(dict.fromkeys(releases))
        else:
            assert seen == list(releases), service
    assert len({each.answer["started"] for each in ledger}) == 1


def figures(ledger):
    rate = len(ledger) / (ledger[-1].ended - ledger[0].began)
    longest_s = max(each.ended - each.began for each in ledger)
    return f"{len(ledger)} requests, {rate:.0f} a second, the longest took {longest_s:.2f} s"


@pytest.mark.soak
def test_a_project_of_0_6_0_adds_start_first_with_one_pause(lab):
    """It has hosts of its own, so it comes before the shared ones boot."""
    shop = Shop(lab, {}, packages.released("0.6.0"))
    with shop.visited() as before:
        until(lambda: len(before) > 100, "the visitors place too few orders")
    shop.cluster.run("muster data sync shop")
    for host in shop.cluster:
        with earlier.changing_package(host):
            host.install(packages.current())
    shop.laptop.install(packages.current())
    earlier.await_newest_version(shop.cluster.up)
    for host in shop.cluster:
        with faults.DRAIN(host):
            earlier.restart_worker(host)
    shop.cluster.await_healthy()

    shop.web = {"start-first": True}
    with shop.visited() as ledger:
        shop.deploy()
        shop.note_inventory()
        assert shop.settle(ledger) == 2
        converted = time.time()
        shop.deploy()
        assert shop.settle(ledger) == 3
    assert not ledger.failed()
    assert_unnoticed(ledger.since(converted), 2, 3)
    runs = [run for run in shop.runs("web") if run.ended > ledger[0].began]
    assert [new.began > old.ended for old, new in itertools.pairwise(runs)] == [True, False]
    lab.report(f"the pause lasted {ledger.gap_s(ledger[0].began, converted):.1f} s")


@pytest.mark.soak
def test_three_replicas_survive_releases_and_a_power_cut(lab):
    """It has hosts of its own, too."""
    shop = ReplicatedShop(lab, START_FIRST)
    first = shop.host_of("0")
    shop.cluster.run(f"muster move ingress --to {shop.cluster.without(first).up.name}")
    with shop.visited() as ledger:
        shop.deploy("failing-migration", code=1)
        shop.deploy(builds=True)
        until(lambda: shop.runs("report", 3), "the job does not run")
        began = time.time()
        with faults.POWER_CUT(first):
            cuts = [Period(service, began, time.time()) for service in VISITORS]
            until(lambda: len(shop.runs("worker", 3)) == 2, "the worker does not fail over")
            lab.report(f"the worker was back after {time.time() - began:.0f} s")
            shop.deploy()
            until(lambda: shop.runs("report", 4), "the job does not fail over")
        until(lambda: len(shop.runs("web", 4)) == 3, "the third replica does not come back")
    lab.report(f"{figures(ledger)}, and {len(ledger.failed())} failed")
    assert not ledger.failed(cuts)
    assert {each.answer["release"] for each in ledger.acknowledged()} == {1, 3, 4}
    # Each start of instance 0 migrates, so the failover repeats the migration of release 3.
    assert [len(shop.runs("migrate", release)) for release in (1, 2, 3, 4)] == [1, 1, 2, 1]
    assert not list(overlapping(shop.runs("migrate") + shop.runs("worker") + shop.runs("report")))
    minutes = [run.began // 60 for run in shop.runs("report")]
    assert len(minutes) <= minutes[-1] - minutes[0] + 2  # the first run may be late


@pytest.fixture(scope="module")
def shop(shared_lab):
    return Shop(shared_lab, START_FIRST)


def test_releases_with_migrations_fail_no_request(shop):
    count = shop.lab.size(2, 20)
    with shop.visited() as calm:
        old = shop.settle(calm)
        until(lambda: len(calm) > shop.lab.size(100, 1200), "the visitors are stuck")
    with shop.visited() as ledger:
        for number in range(count):
            shop.deploy(builds=number % 4 == 0)
        assert shop.settle(ledger) == shop.release
    assert_unnoticed(calm, old)
    assert_unnoticed(ledger, old, *range(shop.release - count + 1, shop.release + 1))
    for name in NAMES:
        for title, requests in (("no release", calm), (f"{count} releases", ledger)):
            shop.lab.report(
                f"{name}, {title}: {figures([x for x in requests if name in x.service])}"
            )


@pytest.mark.parametrize(
    ("defect", "on_failure"),
    cases(
        LAST_LINES,
        ("pause", "rollback"),
        short=[("missing-import", "pause"), ("failing-migration", "rollback")],
    ),
)
def test_a_bad_release_is_never_seen(shop, defect, on_failure):
    options = {"on-failure": on_failure}
    if defect in ("failing-check", "hung-migration"):
        options["healthy-within"] = "30s"
    with shop.visited() as ledger:
        output = shop.deploy(defect, code=1, **options)
        good = shop.settle(ledger)
    assert_unnoticed(ledger, good)
    assert good != shop.release
    assert LAST_LINES[defect] in output, output


def test_a_failure_after_the_switch_rolls_back_the_code_and_keeps_all_writes(shop):
    with shop.visited() as ledger:
        output = shop.deploy("failing-worker", code=1, **{"on-failure": "rollback"})
        good = shop.settle(ledger)
    assert_unnoticed(ledger, good, shop.release, good)
    assert "the queue has another format" in output, output


@contextlib.contextmanager
def websocket(site, name):
    """Yields the ledger of the messages on one WebSocket."""
    protocol = WSConnection(ConnectionType.CLIENT)
    with site._connect() as peer:

        def exchange(event):
            peer.sendall(protocol.send(event))
            while not (replies := list(protocol.events())):
                protocol.receive_data(peer.recv(4096) or None)
            return replies[0]

        assert isinstance(exchange(events.Request(name, "/echo")), events.AcceptConnection)
        with Visitor(lambda x: exchange(events.TextMessage(x)).data, interval_s=0.5) as messages:
            yield messages
            messages.next_answer()


def test_a_release_cuts_neither_a_download_nor_a_websocket(shop):
    lines = shop.lab.size(250, 1200)  # ten a second
    with shop.visited() as ledger, ThreadPoolExecutor() as pool:
        old = ledger.next_answer().answer["release"]
        with contextlib.ExitStack() as stack:
            chats = [stack.enter_context(websocket(shop.sites[name], name)) for name in NAMES]
            with shop.holding("candidate", shop.release + 1):
                command = shop.begin()
                shop.await_step("candidate", shop.release, command)
                downloads = [pool.submit(x.get, f"/download/{lines}") for x in shop.sites.values()]
                shop.await_step("download", old, command)
            until(lambda: ledger.next_answer().answer["release"] != old, "there is no switch")
            assert not any(download.done() for download in downloads)
            assert command.result()[0] == 0, command.result()
            for download in downloads:
                assert download.result().text.split() == [str(x) for x in range(lines)]
            assert "web@old" in shop.cluster.run("muster ps shop")
        assert shop.settle(ledger) == shop.release
    assert_unnoticed(ledger, old, shop.release)
    for messages in chats:
        assert [x.answer for x in messages] == [f"{old} {x.token}" for x in messages]
        shop.lab.report(f"a WebSocket: {messages.summary()}")


@contextlib.contextmanager
def release_at(shop, ledger, step, defect=""):
    """Begin a release, and keep it at this step during the block. Yields its command. The drain
    begins with the first answer of the new version."""
    old, new = ledger.next_answer().answer["release"], shop.release + 1
    release = new if step in ("migration", "candidate") else old
    with shop.holding(step, release):
        command = shop.begin(defect)
        if step == "drain":
            until(lambda: ledger.next_answer().answer["release"] == new, "there is no switch")
        else:
            shop.await_step(step, release, command)
        yield command


@pytest.mark.soak
def test_writes_wait_for_a_migration_that_locks_their_table(shop):
    with shop.visited() as ledger:
        with release_at(shop, ledger, "migration", "locking-migration") as command:
            locked = time.time()
            time.sleep(5)  # the length of the migration
            assert {x.service.split()[0] for x in ledger.since(locked)} == {"GET"}
        assert command.result()[0] == 0, command.result()
        assert shop.settle(ledger) == shop.release
    assert_unnoticed(ledger, ledger[0].answer["release"], shop.release)
    shop.lab.report(f"with a lock of 5 s: {figures(ledger)}")


@pytest.mark.soak
def test_a_connection_that_is_kept_alive_stays_with_the_old_version_until_that_stops(shop):
    """The client takes the place of the ingress, whose connections a visitor cannot choose."""
    routes = shop.cluster.json("muster routes")["routes"]
    (backend,) = next(route["backends"] for route in routes if route["name"] == NAMES[0])
    site = Website(backend["host"], backend["port"], keeps_alive=True)
    with shop.visited() as ledger, contextlib.closing(site), contextlib.ExitStack() as stack:
        with shop.holder().network():
            kept = stack.enter_context(Visitor(lambda x: site.get(f"/orders/{x}").json()))
        old = kept.next_answer().answer["release"]
        shop.deploy()
        assert shop.settle(ledger) == kept.next_answer().answer["release"] == shop.release
    assert not kept.failed()
    switched = next(x.ended for x in ledger if x.answer["release"] != old)
    assert kept.since(switched)[0].answer["release"] == old


@pytest.mark.parametrize("step", cases(STEPS, short=[("migration",)]))
def test_a_second_release_wins(shop, step):
    with shop.visited() as ledger:
        with release_at(shop, ledger, step) as first:
            version = shop.program()["rollout"]["number"]
            second = shop.begin()
            until(
                lambda: shop.program()["rollout"]["number"] > version, "the release is not declared"
            )
            time.sleep(5)  # a second migration that did not wait would start meanwhile
        assert second.result()[0] == 0, second.result()
        first.result()
        assert shop.settle(ledger) == shop.release
    assert not ledger.failed()


@pytest.mark.parametrize(
    ("victim", "step"), cases(("cli", "leader"), STEPS, short=[("leader", "candidate")])
)
def test_a_release_goes_on_without(shop, victim, step):
    leader = shop.cluster.leader()
    with shop.visited() as ledger:
        with release_at(shop, ledger, step) as command:
            if victim == "cli":
                shop.laptop.run("kill -KILL $(cat /root/apply.pid)")
            else:
                with faults.dead(Service.DAEMON)(leader):
                    shop.cluster.without(leader).leader()
        command.result()
        shop.cluster.await_healthy()
        assert shop.settle(ledger) == shop.release
    assert_unnoticed(ledger, ledger[0].answer["release"], shop.release)


@pytest.mark.parametrize(
    ("victim", "step"), cases(("worker", "host"), STEPS, short=[("host", "drain")])
)
def test_one_version_serves_after_the_death_of(shop, victim, step):
    holder = shop.holder()
    with shop.visited() as ledger:
        with release_at(shop, ledger, step) as command:
            began = time.time()
            if victim == "host":
                holder.cut_power()
            else:
                holder.crash(Service.WORKER)
            before = ledger.acknowledged()[0].answer

        def has_restarted():
            return all(x.answer["started"] != before["started"] for x in shop.await_answers(ledger))

        until(has_restarted, "the group does not start again")
        outage = [Period(service, began, time.time()) for service in VISITORS]
        if victim == "host":
            shop.accept_announced_loss(began - 60)
            holder.boot()
        code, output = command.result()
        shop.cluster.await_healthy()
        release = shop.settle(ledger)
    assert not ledger.failed(outage)
    is_rolled_back = shop.program()["verdict"] == "rolled-back"
    assert release == (before["release"] if is_rolled_back else shop.release)
    assert not (is_rolled_back and code == 0), output
    shop.lab.report(
        f"the {'old' if is_rolled_back else 'new'} version serves after "
        f"{ledger.gap_s(began, outage[0].ended):.1f} s, and the command has exited with {code}"
    )
