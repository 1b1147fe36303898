"""Seeds of runs that once failed, and the causes of these failures.

A seed repeats its run only until the code generates other values from it. So no test runs these
seeds, and each bug has a small test of its own, which is named here.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Regression:
    """A run that once failed."""

    tier: str
    """"nodes" (`muster_simulator.swarm`), "raft" and "agents" (`muster_simulator.machines`),
    "postgres", or "failover" (`muster_simulator.experiments.failover`, a killed leader)."""

    seed: int
    why: str
    scene: str
    """File and function of the test."""


REGRESSIONS = (
    Regression(
        tier="nodes",
        seed=51,
        why="a link's watch slept until an instant that rounding put before now, and never ended",
        scene="unit/daemon/store/test_links.py::test_a_watch_waits_for_one_instant_and_ends",
    ),
    Regression(
        tier="nodes",
        seed=301,
        why="the simulator did not wait for a node that was stopping when the faults ended",
        scene="unit/simulator/test_faults.py::test_a_node_that_is_still_stopping_runs_after_the_heal",
    ),
    Regression(
        tier="raft",
        seed=3,
        why="a record whose end was never written, zeros from within a sector on, was refused",
        scene="unit/daemon/store/disk/test_segments.py::test_a_file_that_ends_early_loses_its_last_batch_at_most",
    ),
    Regression(
        tier="raft",
        seed=30,
        why="what a failed sync had lost counted as durable after the next start (fsyncgate)",
        scene="unit/daemon/store/disk/test_journal.py"
        "::test_what_a_failed_sync_left_in_the_cache_is_durable_after_the_next_start",
    ),
    Regression(
        tier="raft",
        seed=45,
        why="a late answer sent a leader back to entries that it no longer had",
        scene="unit/protocol/store/raft/test_guard.py"
        "::test_a_late_answer_does_not_make_the_leader_send_acknowledged_entries_again",
    ),
    Regression(
        tier="raft",
        seed=1009,
        why="a follower asked for what is before a snapshot that it had, for ever",
        scene="unit/protocol/store/raft/test_replication.py"
        "::test_going_back_stops_at_what_the_leaders_snapshot_has_too",
    ),
    Regression(
        tier="raft",
        seed=20306,
        why="a single voter made one sync for each batch that had waited",
        scene="simulation/test_raft_cluster.py"
        "::test_what_a_single_voter_lets_wait_shares_the_next_sync",
    ),
    Regression(
        tier="raft",
        seed=24637,
        why="segments were removed for a snapshot of entries that were not on the disk yet",
        scene="unit/daemon/store/disk/test_journal.py"
        "::test_segments_stay_until_what_follows_them_is_on_the_disk",
    ),
    Regression(
        tier="raft",
        seed=24337,
        why="so it was where a segment without entries lies between",
        scene="unit/daemon/store/disk/test_journal.py"
        "::test_a_segment_with_the_end_of_the_log_stays_where_only_votes_follow",
    ),
    Regression(
        tier="raft",
        seed=15095304,
        why="a voter restarted with a log that ended in a later term than it knew",
        scene="unit/daemon/store/disk/test_journal.py"
        "::test_a_snapshot_of_a_term_that_was_lost_brings_it_back",
    ),
    Regression(
        tier="raft",
        seed=969,
        why="a restarted single voter confirmed reads as of what it had not applied yet",
        scene="unit/simulator/test_faults.py::test_a_read_waits_until_what_it_must_see_is_applied",
    ),
    Regression(
        tier="failover",
        seed=13,
        why="a voter that had just voted went on with its own attempt, and deposed its leader",
        scene="unit/protocol/store/raft/test_guard.py"
        "::test_a_voter_gives_its_candidate_time_before_it_campaigns_itself",
    ),
    Regression(
        tier="agents",
        seed=16157155,
        why="a save that a full store had refused was done later: an earlier daemon had sent it",
        scene="unit/protocol/agents/test_ownership.py"
        "::test_a_refused_save_may_still_be_done_if_an_earlier_daemon_has_sent_it_too",
    ),
    Regression(
        tier="agents",
        seed=21001171,
        why="an effectful action was done, and then refused because its answer could not be saved",
        scene="unit/daemon/agents/process/test_durable_mailbox.py::test_an_agent",
    ),
    Regression(
        tier="agents",
        seed=55,
        why="the failure action of a step ran for an agent that had begun anew since",
        scene="unit/daemon/agents/process/test_steps.py"
        "::test_the_end_of_a_step_changes_nothing_if_the_agent_has_begun_anew",
    ),
    Regression(
        tier="agents",
        seed=12,
        why="agents that wait for a person never sleep, and others never woke for their plans",
        scene="unit/protocol/agents/test_shard.py"
        "::test_an_agent_wakes_for_what_it_has_planned_although_others_never_sleep",
    ),
    Regression(
        tier="agents",
        seed=602,
        why="a clock that was ahead put off what sleeping agents had planned by 400 days",
        scene="unit/protocol/agents/test_state.py"
        "::test_a_sleeping_agent_wakes_at_once_if_the_clock_was_ahead_when_it_was_saved",
    ),
    Regression(
        tier="agents",
        seed=3143,
        why="a clock that was ahead deleted an ended agent, and it did a repeated call again",
        scene="unit/daemon/agents/process/test_shard.py"
        "::test_a_clock_that_was_set_deletes_no_agent",
    ),
    Regression(
        tier="turns",
        seed=2352,
        why="on a host whose clock was behind, a begun action was repeated with another id",
        scene="simulation/test_agents_swarm.py"
        "::test_a_begun_action_keeps_its_id_on_a_host_whose_clock_is_behind",
    ),
    Regression(
        tier="postgres",
        seed=2962,
        why="retries put the watchdog off, and a primary outlived its leader key",
        scene="unit/protocol/programs/test_patroni_watchdog.py"
        "::test_retries_do_not_let_a_primary_outlive_its_key",
    ),
)
