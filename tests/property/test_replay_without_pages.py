"""A log that is replayed without some pages gives the old cluster's data, or names what differs."""

import random

import pytest

from muster_protocol.base.wire.framing import encode
from muster_protocol.programs.records import ENTRIES, STATES, entries_of
from muster_protocol.store import commands as c
from muster_protocol.store.pages import spans_of
from muster_protocol.store.registry import Registry
from muster_protocol.store.replay import Replay
from muster_protocol.store.versions import NEWEST

AGENTS = [f"{name}/1/{number}" for name in ("chat", "shop") for number in range(8)]


class OldCluster:
    def __init__(self, rng):
        self.rng = rng
        self.state = Registry()
        self.state.version = NEWEST
        self.log = []
        self.revisions = {}

    def do(self, operation):
        self.log.append(c.Command("a" * 32, self.state.applied + 1, 0, 0.0, operation))
        return self.state.apply(self.log[-1])

    def expected(self, key, stale):
        known = self.revisions.setdefault(key, [0])
        known.append(entry.revision if (entry := self.state.entry(key)) else 0)
        return self.rng.choice(known[-4:]) if self.rng.random() < stale else known[-1]

    def save(self, agents, stale=0.0):
        """`stale`: the chance that the first agent names an earlier revision."""
        value = str(self.state.applied).encode()
        saves = [
            c.Transaction(
                (
                    c.Condition(
                        STATES + agent, "revision", "=", self.expected(STATES + agent, chance)
                    ),
                ),
                (c.Put(STATES + agent, value), c.Put(entries_of(agent) + value.decode(), value)),
            )
            for agent, chance in zip(agents, [stale] + [0.0] * len(agents), strict=False)
        ]
        conditions = tuple(each for save in saves for each in save.conditions)
        result = self.do(c.Transaction(conditions, tuple(x for save in saves for x in save.then)))
        if len(saves) > 1 and not getattr(result, "succeeded", False):
            for save in saves:
                self.do(save)

    def step(self):
        rng = self.rng
        kind = rng.random()
        value = str(self.state.applied).encode()
        key = rng.choice(("user", "other", STATES + rng.choice(AGENTS)))
        if kind < 0.8:
            self.save(rng.sample(AGENTS, rng.choice((1, 1, 3))), stale=0.2)
        elif kind < 0.9:
            self.do(c.Put(key, value, self.expected(key, 0.3)))
        elif kind < 0.95:
            self.do(c.Put(key, value))
        elif kind < 0.98:
            self.do(c.Delete(key, self.expected(key, 0.3)))
        else:
            agent = rng.choice(AGENTS)
            self.do(c.Purge((), (STATES + agent, entries_of(agent))))


def by_owner(registry):
    data = {}
    for entry in registry.capture().all_entries():
        key = entry.key
        owner = STATES + key[len(ENTRIES) :].partition("\0")[0] if key.startswith(ENTRIES) else key
        data.setdefault(owner, {})[key] = entry.value
    return data


@pytest.mark.parametrize("seed", range(60))
def test_no_change_is_lost_silently(seed, monkeypatch):
    monkeypatch.setattr("muster_protocol.store.paged_table.PAGE_BYTES", 1_000)
    rng = random.Random(seed)
    old = OldCluster(rng)
    for agent in AGENTS * 2:
        old.save([agent])
    has_quota = seed % 3 == 0
    if has_quota:
        quota = old.state.usage.programs["chat"] + 1_000
        old.do(c.Put("\0programs/chat", encode({"quota_bytes": quota})))
    snapshot = old.state.capture(names_pages=True)
    pages = snapshot.pages
    spans = spans_of(pages.firsts, pages.names, rng.sample(pages.names, 2))
    replay = Replay.of(snapshot)
    replay.lose(spans)
    old.log.clear()
    for _ in range(120):
        old.step()
    for command in old.log:
        replay.apply(command)
    damaged = {STATES + agent for agent in replay.loss.agents}
    wanted, found = by_owner(old.state), by_owner(replay)
    differing = {key for key in wanted | found if wanted.get(key) != found.get(key)}
    vanished = {key for key in differing - found.keys() if any(a <= key < b for a, b in spans)}
    differing -= vanished  # these are only counted
    assert differing <= damaged | set(replay.uncertain)


@pytest.mark.parametrize("seed", range(10))
def test_refused_saves_of_a_lost_agent_cost_no_other_agent(seed, monkeypatch):
    monkeypatch.setattr("muster_protocol.store.paged_table.PAGE_BYTES", 1_000)
    rng = random.Random(seed)
    old = OldCluster(rng)
    for agent in AGENTS:
        old.save([agent])
    replay = Replay.of(old.state.capture(names_pages=True))
    lost, *others = AGENTS
    replay.lose([(STATES + lost, f"{STATES}{lost}\0")])
    old.log.clear()
    assert isinstance(old.do(c.Put(STATES + lost, b"refused", 0)), c.Conflict)
    for _ in range(30):
        old.save([lost, *rng.sample(others, 2)], stale=0.0 if rng.random() < 0.5 else 1.0)
        old.save(rng.sample(others, 3))
    old.save(others)
    for command in old.log:
        replay.apply(command)
    wanted, found = by_owner(old.state), by_owner(replay)
    assert {key for key in wanted if wanted[key] != found[key]} <= {STATES + lost}
