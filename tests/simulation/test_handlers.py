"""The control socket's methods on whole nodes: refusals and their texts."""

from __future__ import annotations

from typing import Any

import pytest
import trio

from muster.node.service import greeting_of
from muster_protocol.base.wire.membership import MemberState
from muster_protocol.errors import OutcomeForgotten, OutcomeUnknown, Refused, UsageError
from muster_protocol.store.commands import Get
from testkit.control import ask
from testkit.node_cluster import node_cluster, registry_of

SESSION = "5" * 32


@pytest.mark.slow
async def test_only_a_member_that_is_gone_is_forgotten(autojump_clock: object) -> None:
    async with node_cluster(3) as cluster:
        await cluster.start()
        await cluster.founded()
        one, _, three = cluster.nodes
        with pytest.raises(
            Refused, match="n3 is alive: only failed or stopped members can be forgotten"
        ) as refused:
            await ask(one, "forget", node="n3")
        assert not refused.value.details
        with pytest.raises(Refused, match="n1 is alive"):
            await ask(one, "forget", node="n1")
        gone = three.me
        await cluster.crash(three)
        state = lambda: next(v.state for v in one.running.members() if v.id == gone)  # noqa: E731 (one line of meaning)
        for seen in (MemberState.ALIVE, MemberState.SUSPECT):
            await cluster.until(lambda seen=seen: state() is seen)
            with pytest.raises(Refused, match=f"n3 is {seen.name.lower()}") as refused:
                await ask(one, "forget", node="n3")
            assert refused.value.details == {"temporary": True}
        await cluster.until(lambda: state() is MemberState.FAILED)
        await ask(one, "forget", node="n3")
        await cluster.until(lambda: state() is MemberState.LEFT)
        with pytest.raises(Refused, match="n3 is left"):
            await ask(one, "forget", node="n3")


@pytest.mark.parametrize(
    ("address", "why"),
    [
        ("0.0.0.0:7411", "not the address of a single host"),
        ("224.0.0.1:7411", "not the address of a single host"),
        ("127.0.0.9:0", "not the address of a single host"),
        ("127.0.0.1:7411", "this is the node's own address"),
        ("::1", "this node listens on IPv4 only; see node.bind"),
        ("192.0.2.1:7411", "this node cannot reach it from 127.0.0.1; set node.bind first"),
    ],
)
async def test_an_address_where_nobody_can_be_is_refused(
    autojump_clock: object, address: str, why: str
) -> None:
    async with node_cluster(3) as cluster:
        await cluster.start(cluster.nodes[0])
        with pytest.raises(UsageError, match=why):
            await ask(cluster.nodes[0], "join", addresses=[address])


@pytest.mark.slow
async def test_more_candidates_than_expected_are_told_what_to_do(autojump_clock: object) -> None:
    """The same file on four hosts; they would wait for ever."""
    async with node_cluster(4, cluster__bootstrap_expect=3) as cluster:
        await cluster.start()
        await trio.sleep(60.0)
        status = await ask(cluster.nodes[0], "status")
        assert status.verdict == "FOUNDING"
        assert status.reason == (
            "4 nodes want to create a cluster, but bootstrap_expect is 3: set it to 0 on the nodes "
            "that should join later, and restart them"
        )


@pytest.mark.slow
async def test_a_promise_is_voided_only_where_one_is_open(autojump_clock: object) -> None:
    async with node_cluster(3) as cluster:
        await cluster.start(cluster.nodes[0])
        await trio.sleep(5.0)
        with pytest.raises(Refused, match="no unfinished promise"):
            await ask(cluster.nodes[0], "bootstrap.reset")
        await cluster.start(*cluster.nodes[1:])
        await cluster.founded()
        with pytest.raises(Refused, match="belongs to cluster"):
            await ask(cluster.nodes[0], "bootstrap.reset")


async def test_a_change_that_is_no_longer_remembered_is_reported_to_be_unknown(
    autojump_clock: object,
) -> None:
    async with node_cluster(3) as cluster:
        await cluster.start()
        leader = await cluster.founded()
        for node in cluster.nodes:
            registry_of(node).sessions_max = 2
        one = {"key": "k", "value": b"1", "session": SESSION}
        first = await ask(leader, "kv.put", request=1, **one)
        assert not first.repeated
        assert (await ask(leader, "kv.put", request=1, since=0, **one)).repeated
        await ask(leader, "kv.put", request=2, **one)
        with pytest.raises(OutcomeForgotten, match="an older request of this session"):
            await ask(leader, "kv.put", request=1, since=0, **one)
        for number in range(2):
            await ask(leader, "kv.put", key=f"other {number}", value=b"")
        with pytest.raises(OutcomeForgotten, match="this request is too old"):
            await ask(leader, "kv.put", request=2, since=0, **one)
        assert (await ask(leader, "kv.get", key="k")).entry.version == 2


@pytest.mark.parametrize("params", [{"session": SESSION}, {"request": 1}, {"since": 1}])
async def test_what_names_a_repetition_goes_together(
    autojump_clock: object, params: dict[str, Any]
) -> None:
    async with node_cluster(1) as cluster:
        await cluster.start()
        await cluster.founded()
        with pytest.raises(UsageError):
            await ask(cluster.nodes[0], "kv.put", key="k", value=b"", **params)


async def test_a_forwarded_request_passes_the_same_fence(autojump_clock: object) -> None:
    async with node_cluster(3) as cluster:
        await cluster.start()
        leader = await cluster.founded()
        for other in cluster.nodes:
            if other is not leader:
                cluster.fabric.cut(leader.host.ip, other.host.ip)
        await cluster.until(lambda: not leader.running.verdict().may_act)
        with pytest.raises(Refused, match="has no quorum"):
            await leader.components.consistency.read_forwarded(
                Get("k"), deadline=trio.current_time() + 1.0
            )


async def test_a_hello_reports_which_revision_the_store_has(autojump_clock: object) -> None:
    async with node_cluster(1) as cluster:
        await cluster.start()
        await cluster.founded()
        assert greeting_of(cluster.nodes[0].running).revision == 0
        await cluster.put(cluster.nodes[0], "k", b"v")
        assert greeting_of(cluster.nodes[0].running).revision == 1


async def test_a_full_store_refuses_and_is_no_fault_of_the_command(autojump_clock: object) -> None:
    async with node_cluster(1) as cluster:
        await cluster.start()
        await cluster.founded()
        (sim,) = cluster.nodes
        await ask(sim, "kv.put", key="k", value=b"1")
        registry_of(sim).store_bytes_max = registry_of(sim).store_bytes
        with pytest.raises(Refused, match=r"the store is full .* delete "):
            await ask(sim, "kv.put", key="other", value=b"")
        assert (await ask(sim, "kv.put", key="k", value=b"2")).entry.version == 2


async def test_a_refusal_names_the_revisions_that_the_next_attempt_needs(
    autojump_clock: object,
) -> None:
    async with node_cluster(1) as cluster:
        await cluster.start()
        await cluster.founded()
        (sim,) = cluster.nodes
        await ask(sim, "kv.put", key="k", value=b"1")
        await ask(sim, "kv.put", key="other", value=b"1")
        for key, expected, entry in (("k", 7, 1), ("none", 7, 0)):
            with pytest.raises(Refused) as caught:
                await ask(sim, "kv.put", key=key, value=b"2", expected=expected)
            assert caught.value.details == {"revision": 2, "entry": entry}
        with pytest.raises(Refused) as caught:
            await ask(sim, "kv.get", key="none")
        assert caught.value.details == {"revision": 2}


@pytest.mark.slow
async def test_the_trail_says_who_asked_for_what_may_have_happened(autojump_clock: object) -> None:
    """The others are gone before they answer: it is in one log, and may become committed."""
    async with node_cluster(3) as cluster:
        await cluster.start()
        leader = await cluster.founded()
        for node in cluster.nodes:
            if node is not leader:
                cluster.fabric.cut(leader.host.ip, node.host.ip)
        with pytest.raises(OutcomeUnknown):
            await ask(leader, "kv.put", key="k", value=b"1")
        trail = [note.fields for _, note in leader.notes if note.event == "control.command"]
        assert [(each["key"], each["outcome"]) for each in trail] == [("k", "open")]
