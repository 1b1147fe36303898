"""The witness: it keeps its promises, and a leader calls it only when it must."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from muster_protocol.base.wire.raft import (
    Ack,
    Append,
    Configuration,
    HigherTerm,
    Mark,
    PreVote,
    PreVoteRequest,
    RaftFrame,
    ReadEcho,
    ReadProbe,
    Vote,
    Voter,
    VoteRequest,
)
from muster_protocol.effects import Notify, Persist
from muster_protocol.errors import StorageCorrupt
from muster_protocol.store.raft.elections import ELECTION_MIN_S
from muster_protocol.store.raft.events import (
    FrameReceived,
    PeerDown,
    PeerUp,
    SendFrame,
    SuspendVoting,
)
from muster_protocol.store.raft.witness import (
    STALL_TIMEOUT_S,
    Promises,
    Witness,
    WitnessCalls,
    load_promises,
    persist,
)
from muster_protocol.types import NodeId
from testkit.raft_log import log_of

A = NodeId("a" * 32)
B = NodeId("b" * 32)
NOW = 100.0
FRESH = Promises(1, "f" * 32, "c" * 32, "1" * 16, term=5)


class Bench:
    """A witness in term 5 with streams to A and B."""

    def __init__(self, promises: Promises = FRESH) -> None:
        self.witness = Witness(promises)
        for peer in (A, B):
            self.witness.handle(PeerUp(peer, 1, "0" * 16), now=NOW)

    def hears(self, peer: NodeId, frame: RaftFrame, *, now: float = NOW, epoch: int = 1) -> Any:
        """What it stores before it answers, and its answer. None: nothing."""
        effects = self.witness.handle(FrameReceived(peer, epoch, frame), now=now)
        stored = None
        if effects and isinstance(effects[0], Persist):
            stored = load_promises(effects[0].data, path="")
            effects = effects[1:]
        if not effects:
            return stored, None
        (sent,) = effects
        assert isinstance(sent, SendFrame)
        assert sent.peer == peer
        return stored, sent.frame


def _is_stored(effects: Any) -> bool:
    return bool(effects) and isinstance(effects[0], Persist)


def test_a_mark_is_on_the_disk_before_it_is_acknowledged() -> None:
    stored, answer = Bench().hears(A, Mark(5, 7, 5))
    assert stored is not None
    assert stored.mark == (5, 7)
    assert answer == Ack(5, 8, success=True, reset=False)


def test_a_heartbeat_is_answered_and_writes_nothing() -> None:
    stored, answer = Bench().hears(A, Mark(5))
    assert (stored, answer) == (None, Ack(5, 1, success=False, reset=False))


def test_an_old_promise_is_acknowledged_again_without_a_write() -> None:
    bench = Bench()
    bench.hears(A, Mark(5, 7, 5))
    assert bench.hears(A, Mark(5, 6, 4)) == (None, Ack(5, 7, success=True, reset=False))
    assert bench.witness.promises.mark == (5, 7)


def test_it_does_not_vote_for_a_log_that_ends_before_the_mark() -> None:
    bench = Bench()
    bench.hears(A, Mark(5, 7, 5))
    stored, answer = bench.hears(B, VoteRequest(6, last_index=9, last_term=4))
    assert (stored.term, stored.vote, answer) == (6, "", None)
    assert bench.hears(B, PreVoteRequest(6, 7, 6, 5, 3), now=NOW + 9)[1] == PreVote(6, 3, False)
    stored, answer = bench.hears(B, VoteRequest(6, last_index=7, last_term=5))
    assert (stored.vote, answer) == (B, Vote(6))


def test_it_votes_once_in_a_term_and_says_so_again() -> None:
    bench = Bench()
    assert bench.hears(A, VoteRequest(6, 1, 0))[1] == Vote(6)
    assert bench.hears(B, VoteRequest(6, 9, 5)) == (None, None)
    assert bench.hears(A, VoteRequest(6, 1, 0)) == (None, Vote(6))
    assert bench.hears(B, VoteRequest(7, 9, 5))[1] == Vote(7)


def test_it_supports_nobody_while_it_hears_a_leader() -> None:
    bench = Bench()
    bench.hears(A, Mark(5))
    request = PreVoteRequest(5, 6, 1, 0, 1)
    assert bench.hears(B, request, now=NOW + 0.1)[1] == PreVote(5, 1, False)
    assert bench.hears(B, request, now=NOW + ELECTION_MIN_S)[1] == PreVote(5, 1, True)


def test_the_end_of_a_leaders_stream_is_the_end_of_the_leader() -> None:
    bench = Bench()
    bench.hears(A, Mark(5))
    bench.witness.handle(PeerDown(A, 1), now=NOW)
    assert bench.hears(B, PreVoteRequest(5, 6, 1, 0, 1))[1] == PreVote(5, 1, True)


@pytest.mark.parametrize(
    "frame", [Mark(4, 9, 4), VoteRequest(4, 9, 4), PreVoteRequest(4, 5, 9, 4, 1), ReadProbe(4, 1)]
)
def test_a_sender_in_an_earlier_term_is_sent_the_present_one(frame: RaftFrame) -> None:
    bench = Bench()
    assert bench.hears(A, frame) == (None, HigherTerm(5))
    assert bench.witness.promises == FRESH


@pytest.mark.parametrize("frame", [Mark(8), VoteRequest(8, 0, 0), ReadProbe(8, 1), HigherTerm(8)])
def test_a_later_term_is_on_the_disk_before_anything_is_sent_in_it(frame: RaftFrame) -> None:
    stored, _ = Bench().hears(A, frame)
    assert stored is not None
    assert stored.term == 8


def test_a_read_is_confirmed_in_the_leaders_own_term() -> None:
    assert Bench().hears(A, ReadProbe(5, 3)) == (None, ReadEcho(5, 3))


def test_frames_with_data_or_from_an_old_connection_are_ignored() -> None:
    bench = Bench()
    assert bench.hears(A, Mark(9, 9, 9), epoch=2) == (None, None)
    assert bench.hears(A, Append(9, 1, 1, 0, ())) == (None, None)
    bench.witness.handle(PeerUp(A, 3, "0" * 16), now=NOW)
    bench.witness.handle(PeerDown(A, 1), now=NOW)  # of the connection before
    assert bench.hears(A, Mark(5), epoch=3)[1] is not None


def test_a_suspended_witness_reports_it_once_and_answers_no_more() -> None:
    bench = Bench()
    (notice,) = bench.witness.handle(SuspendVoting("it lives twice"), now=NOW)
    assert isinstance(notice, Notify)
    assert notice.fields == {"reason": "it lives twice"}
    assert bench.witness.handle(SuspendVoting("again"), now=NOW) == ()
    assert bench.hears(A, VoteRequest(6, 9, 5)) == (None, None)
    assert bench.hears(A, Mark(6)) == (None, None)


def test_a_restart_forgets_nothing() -> None:
    bench = Bench()
    bench.hears(A, Mark(5, 7, 5))
    bench.hears(A, VoteRequest(6, 7, 5))
    stored = load_promises(persist(bench.witness.promises).data, path="")
    assert stored == bench.witness.promises
    assert Bench(stored).hears(B, VoteRequest(6, 9, 5)) == (None, None)


def test_an_unreadable_record_is_refused_with_its_path() -> None:
    assert load_promises(None, path="/x") is None
    with pytest.raises(StorageCorrupt, match="/x: not the record of a witness"):
        load_promises(b"\xc1", path="/x")
    later = persist(Promises(2, "f" * 32, "c" * 32, "1" * 16)).data
    with pytest.raises(StorageCorrupt, match="format 2, this version knows 1"):
        load_promises(later, path="/x")


TERMS = st.integers(4, 8)
INDEXES = st.integers(1, 4)
FRAMES = st.one_of(
    st.builds(Mark, TERMS, st.integers(0, 4), TERMS),
    st.builds(VoteRequest, TERMS, INDEXES, TERMS),
    st.builds(PreVoteRequest, TERMS, TERMS, INDEXES, TERMS, INDEXES),
    st.builds(ReadProbe, TERMS, INDEXES),
    st.builds(HigherTerm, TERMS),
)


@pytest.mark.slow
@given(st.lists(st.tuples(st.sampled_from([A, B]), FRAMES), max_size=30))
def test_no_promise_is_ever_taken_back(heard: list[tuple[NodeId, RaftFrame]]) -> None:
    bench = Bench()
    votes = dict[int, NodeId]()
    for peer, frame in heard:
        before = bench.witness.promises
        stored, answer = bench.hears(peer, frame)
        after = bench.witness.promises
        assert (stored is not None) == (after != before), "what changes is stored"
        assert after.term >= before.term
        assert after.mark >= before.mark
        if isinstance(answer, Vote):
            assert votes.setdefault(answer.term, peer) == peer
        if isinstance(answer, Ack) and answer.success:
            assert isinstance(frame, Mark)
            assert after.mark >= (frame.index_term, frame.index)


# --- when a leader calls it -----------------------------------------------------------------

ME, OTHER, WITNESS = (NodeId(letter * 32) for letter in "01f")
SITE = Configuration(tuple(Voter(n, "0" * 16) for n in (ME, OTHER, WITNESS)), witness=WITNESS)
BOTH = (OTHER, WITNESS)
ALONE = (WITNESS,)


class Leader:
    """The leader of term 5. It has six entries on its disk; three are committed."""

    def __init__(self) -> None:
        self.log = log_of(0, 1, 5, 5, 5, 5, commit=3)
        self.log.durable_index = 6
        self.matched = {OTHER: 3, WITNESS: 0}
        self.calls = WitnessCalls(SITE, me=ME, log=self.log, matched=self.matched.__getitem__)

    def asks(self, *connected: NodeId, now: float = NOW, is_heartbeat: bool = False) -> Mark | None:
        """Its message to the witness."""
        frames = self.calls.ask(connected, now, is_heartbeat=is_heartbeat)
        assert all(frame.peer == WITNESS for frame in frames)
        assert len(frames) <= 1
        frame = frames[0].frame if frames else None
        assert frame is None or isinstance(frame, Mark)
        return frame


def test_the_witness_is_not_called_while_the_other_node_answers() -> None:
    leader = Leader()
    assert leader.asks(*BOTH) is None
    assert leader.asks(*BOTH, is_heartbeat=True) == Mark(5)
    assert not leader.calls.is_called


def test_the_witness_is_called_at_once_without_the_other_node() -> None:
    assert Leader().asks(*ALONE) == Mark(5, 6, 5)


def test_a_node_that_acknowledges_nothing_is_not_waited_for_long() -> None:
    leader = Leader()
    assert leader.asks(*BOTH) is None
    assert leader.asks(*BOTH, now=NOW + STALL_TIMEOUT_S - 0.1) is None
    leader.log.commit_index = 4
    assert leader.asks(*BOTH, now=NOW + STALL_TIMEOUT_S) is None, (
        "something was committed meanwhile"
    )
    assert leader.asks(*BOTH, now=NOW + 2 * STALL_TIMEOUT_S) == Mark(5, 6, 5)


def test_an_idle_leader_is_not_stalled() -> None:
    leader = Leader()
    leader.log.commit_index = 6
    assert leader.asks(*BOTH) is None
    assert leader.asks(*BOTH, now=NOW + 100.0) is None
    assert leader.asks(*ALONE, now=NOW + 100.0) is None


def test_the_mark_never_goes_beyond_the_leaders_own_disk() -> None:
    leader = Leader()
    leader.log.durable_index = 4
    assert leader.asks(*ALONE) == Mark(5, 4, 5)


def test_a_request_waits_for_the_answer_to_the_last_one() -> None:
    leader = Leader()
    leader.log.durable_index = 4
    assert leader.asks(*ALONE) == Mark(5, 4, 5)
    leader.log.durable_index = 6
    assert leader.asks(*ALONE) is None
    leader.matched[WITNESS] = 4
    assert leader.asks(*ALONE) == Mark(5, 6, 5)
    assert leader.asks(*ALONE, is_heartbeat=True) == Mark(5, 6, 5), "the first may be lost"


def test_the_witness_is_called_until_the_other_node_is_back() -> None:
    leader = Leader()
    leader.asks(*ALONE)
    leader.matched[WITNESS] = leader.log.commit_index = 6
    leader.matched[OTHER] = 5
    assert leader.asks(*BOTH, is_heartbeat=True) == Mark(5, 6, 5)
    leader.matched[OTHER] = 6
    assert leader.asks(*BOTH, is_heartbeat=True) == Mark(5)
    assert not leader.calls.is_called


def test_under_load_the_calls_end_before_the_other_node_has_the_last_entry() -> None:
    leader = Leader()
    leader.asks(*ALONE)
    leader.matched[WITNESS] = leader.log.commit_index = 6
    assert leader.asks(*BOTH, is_heartbeat=True) == Mark(5, 6, 5)
    leader.log.terms |= {7: 5, 8: 5}
    leader.log.durable_index = 8
    assert leader.asks(*BOTH) == Mark(5, 8, 5)
    leader.matched |= {WITNESS: 8, OTHER: 7}
    leader.log.commit_index = 8
    leader.log.terms |= {9: 5}
    leader.log.durable_index = 9
    assert leader.asks(*BOTH) is None, "it has what was committed a heartbeat ago"
    assert leader.calls.is_called, "but not yet what the witness was asked for"
    leader.matched[OTHER] = 8
    assert not leader.calls.is_called


def test_a_node_that_hangs_again_is_not_waited_for_again() -> None:
    leader = Leader()
    leader.asks(*BOTH)
    assert leader.asks(*BOTH, now=NOW + STALL_TIMEOUT_S) == Mark(5, 6, 5)
    leader.matched |= {WITNESS: 6, OTHER: 6}
    leader.log.commit_index = 6
    assert leader.asks(*BOTH, now=NOW + 2, is_heartbeat=True) == Mark(5)
    leader.log.terms |= {7: 5}
    leader.log.durable_index = 7
    assert leader.asks(*BOTH, now=NOW + 2) is None
    assert leader.asks(*BOTH, now=NOW + 2 + STALL_TIMEOUT_S) == Mark(5, 7, 5)


def test_a_new_term_starts_without_a_call() -> None:
    leader = Leader()
    leader.asks(*ALONE)
    leader.calls.leadership_began()
    assert not leader.calls.is_called
    assert leader.asks(*BOTH) is None
    assert leader.asks(*ALONE) == Mark(5, 6, 5)


def test_a_former_or_disconnected_witness_gets_no_message() -> None:
    leader = Leader()
    assert leader.asks(OTHER, is_heartbeat=True) is None
    leader.calls.reconfigured(Configuration(SITE.voters[:2]))
    assert leader.asks(*BOTH, is_heartbeat=True) is None


def test_a_call_ends_when_the_witness_loses_its_seat() -> None:
    leader = Leader()
    leader.asks(*ALONE)
    assert leader.calls.is_called
    leader.calls.reconfigured(Configuration(SITE.voters[:1]))
    assert not leader.calls.is_called


def test_a_call_ends_though_the_witness_is_disconnected() -> None:
    leader = Leader()
    leader.asks(*ALONE)
    leader.matched[WITNESS] = leader.matched[OTHER] = leader.log.commit_index = 6
    assert leader.asks(OTHER, is_heartbeat=True) is None
    assert leader.asks(OTHER, is_heartbeat=True) is None
    assert not leader.calls.is_called
