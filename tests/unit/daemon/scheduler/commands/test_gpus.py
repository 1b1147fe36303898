"""What commands say about GPUs, on the model of hosts and leaders."""

from __future__ import annotations

import json
from functools import partial

import pytest
import trio

from muster_protocol.control.methods import MembersResult
from muster_protocol.scheduler.problems import problems_of_programs
from testkit.fake_daemon import FakeDaemon, a_member
from testkit.program_cluster import ProgramsDaemon
from unit.daemon.scheduler.commands.test_programs import Muster, serve
from unit.daemon.scheduler.commands.test_programs import at as at
from unit.daemon.scheduler.commands.test_programs import cluster as cluster


@pytest.fixture(autouse=True)
def _two_hosts_have_a_gpu(cluster: ProgramsDaemon) -> None:
    for host in cluster.cluster.hosts[:2]:
        cluster.cluster.install_gpus(host, 1)
    cluster.run(1.0)


def job(name: str, seconds: int, *options: str) -> list[str]:
    where = ["--gpus=1", "--on=h0"]
    return ["run", "--once", f"--name={name}", *where, *options, "--", "exit", "0", str(seconds)]


def problems(cluster: ProgramsDaemon) -> list[str]:
    overview = trio.run(partial(cluster.overview, deadline=0.0))
    return [each.text for each in problems_of_programs(overview, wall=1e6)]


@pytest.mark.slow
def test_run_waits_for_the_jobs_before_it_and_that_is_no_problem(
    at: Muster, cluster: ProgramsDaemon
) -> None:
    at(*job("first", 20, "-d"))
    at(*job("second", 1, "-d"))
    cluster.run(3.0)
    assert problems(cluster) == []
    outcome = at(*job("third", 1))
    assert outcome.code == 0, outcome.stderr
    assert "third: waiting for a free GPU (1 ahead of it)" in outcome.stderr


def test_what_waits_for_the_gpus_of_services_is_reported(
    at: Muster, cluster: ProgramsDaemon
) -> None:
    serve(at, "web", "--gpus=1", "--on=h0")
    at(*job("train", 1, "-d"))
    outcome = at("run", "--name=more", "--gpus=1", "--on=h0", "--", "serve")
    assert outcome.code == 1
    assert "more waits: it needs 1 GPU, but other services hold the GPUs" in outcome.stderr
    assert "train: waiting for a free GPU, but services hold the GPUs" in problems(cluster)


@pytest.mark.slow
def test_a_rollout_that_waits_for_a_gpu_has_not_failed(at: Muster) -> None:
    serve(at, "web", "--on=h0")
    at(*job("train", 20, "-d"))
    at("explain", "train")
    options = "--replace", "--on-failure=rollback", "--healthy-within=8"
    assert serve(at, "web", "--gpus=1", "--on=h0", *options) == "h0"


@pytest.mark.slow
def test_a_version_is_healthy_although_one_instance_gets_no_gpu(at: Muster) -> None:
    serve(at, "other", "--gpus=1")
    serve(at, "web", "--gpus=1", "--replicas=2")
    assert json.loads(at("ps", "web", "--json").out)["programs"][0]["rollout"]["state"] == "healthy"


@pytest.mark.slow
def test_commands_know_which_gpus_are_in_use(
    at: Muster, cluster: ProgramsDaemon, daemon: FakeDaemon
) -> None:
    serve(at, "web", "--gpus=1", "--prefer=h0")
    serve(at, "other", "--gpus=1")
    cluster.run(5.0)
    assert "has 1 GPU" in at("ps", "web").out
    explained = " ".join(at("explain", "web").out.split())
    assert "h1 - its GPUs are in use" in explained
    assert "h2 - the host has no GPU" in explained
    assert "h1 cannot run web: its GPUs are in use" in at("move", "web", "--to", "h1").stderr
    daemon.answers("members", MembersResult(node="h0", members=[a_member(1, name="h0")]))
    assert "0 of 1 free: simulated (16 GiB)" in at("members", "--wide").out
    drained = at("drain", "h0").stderr
    assert "no other host has enough GPUs for web" in drained
    assert "web stays on h0" in drained


@pytest.mark.thorough
def test_an_instance_that_ran_on_without_a_quorum_keeps_its_gpu(
    at: Muster, cluster: ProgramsDaemon
) -> None:
    serve(at, "older", "--gpus=1", "--prefer=h0")
    at("stop", "older")
    serve(at, "web", "--gpus=1", "--everywhere")
    at("start", "older")
    host = cluster.cluster.hosts[0]
    before = dict(host.processes)
    host.is_cut = True
    cluster.run(15.0)
    assert "h0" not in at("where", "web").out
    host.is_cut = False
    cluster.run(8.0)
    assert "h0" in at("where", "web").out
    assert host.processes == before


@pytest.mark.slow
@pytest.mark.parametrize(("count", "why"), [(1, "other services hold"), (2, "has only 1 GPU")])
def test_run_says_soon_that_a_new_version_cannot_get_its_gpus(
    at: Muster, count: int, why: str
) -> None:
    serve(at, "other", "--gpus=1", "--on=h0")
    serve(at, "web", "--on=h0")
    outcome = at("run", "--name=web", "--replace", f"--gpus={count}", "--on=h0", "--", "serve")
    assert outcome.code == 1
    assert "web runs on as before" in outcome.stderr
    assert why in outcome.stderr
