"""The checks leave nothing out, count no result that they have not seen, and forget no failure."""

import os
import random
import re
import shutil
import signal
import subprocess
import sys

import pytest

from checks import catalog, running, selection
from checks.__main__ import narrowed, run_remaining
from checks.catalog import Check, Load
from checks.checkout import RECENT_S, CannotCheck, Checkout
from checks.results import Folder
from checks.subjects import ON_HOSTS, SUBJECTS, package_of
from checks.subjects import tested_packages as packages_of
from muster.node.commands.local_cluster import wait_for
from testkit.releases import ROOT

COMMIT = "abcdef" * 6
FILES = Checkout(ROOT).test_files()
RELEASE = catalog.release(COMMIT, FILES)


def chosen(*changed, turn=0):
    return selection.choose(COMMIT, changed=changed, test_files=FILES, turn=turn).checks


def slow_files(checks):
    lists = [check.argv[2] for check in checks if check.argv[1] == "test-slow"]
    paths = tuple(path for each in lists for path in each.removeprefix("FILES=").split())
    return [file for file in FILES if file.startswith(paths)]


# --- what runs ------------------------------------------------------------------------------------


def test_a_round_of_turns_runs_each_slow_test_and_each_acceptance_test():
    turns = [chosen(turn=turn) for turn in range(selection.TURNS)]
    assert all(len(slow_files(checks)) < len(FILES) / 4 for checks in turns)
    assert all("tests/compat/test_state.py" in slow_files(checks) for checks in turns)
    assert {file for checks in turns for file in slow_files(checks)} == set(FILES)
    names = {check.name for checks in turns for check in checks}
    assert {name for name in catalog.SHORT_FORMS if name.startswith("acceptance-")} <= names


def test_each_file_of_tests_on_real_hosts_is_in_the_table_and_runs_for_a_release_or_its_soak():
    files = [path for folder in catalog.TARGETS for path in ROOT.glob(f"tests/{folder}/test_*.py")]
    names = {f"{path.parent.name}-{path.stem.removeprefix('test_')}" for path in files}
    assert names == ON_HOSTS.keys(), "see checks/subjects.py"
    assert {f"soak-{name}" for name in names} <= {check.name for check in catalog.soak(COMMIT)}
    assert set(catalog.SHORT_FORMS) <= {check.name for check in RELEASE}
    assert not [check for check in RELEASE if "FULL=1" in check.argv]


@pytest.mark.parametrize(
    ("package", "test"),
    [("postgres", "postgres"), ("ingress", "ingress"), ("keeper", "outages"), ("store", "pages")],
)
def test_a_change_runs_the_acceptance_test_of_its_subject_in_each_turn(package, test):
    for turn in range(selection.TURNS):
        checks = chosen(f"daemon/muster/{package}/new.py", turn=turn)
        assert f"make acceptance NAME={test}" in [check.command for check in checks]


def test_the_tests_on_real_hosts_of_any_one_package_fit_into_a_change():
    assert {name for test in ON_HOSTS.values() for name in test.packages} <= SUBJECTS.keys()
    for package in SUBJECTS:
        minutes = sum(test.minutes for test in ON_HOSTS.values() if package in test.packages)
        assert minutes <= selection.HOSTS_MINUTES_MAX, package


@pytest.mark.parametrize(
    ("changed", "test"),
    [
        ("daemon/muster/ingress/accounts.py", "tests/integration/test_ingress.py"),
        ("protocol/muster_protocol/volumes/new.py", "tests/unit/daemon/volumes/test_power_cut.py"),
        ("protocol/muster_protocol/limits.py", "tests/integration/test_hostile.py"),
        ("tests/testkit/routed_sites.py", "tests/integration/test_ingress.py"),
        ("tests/deviations/conftest.py", "tests/deviations/test_applying.py"),
        ("docs/python/agents.md", "tests/integration/test_agents_page.py"),
        ("packaging/deb.py", "tests/integration/test_packaging.py"),
        ("tests/integration/test_cron.py", "tests/integration/test_cron.py"),
    ],
)
def test_a_change_adds_its_slow_tests_outside_their_turn(changed, test):
    turn = next(n for n in (0, 1) if test not in slow_files(chosen("README.md", turn=n)))
    assert test in slow_files(chosen(changed, turn=turn))


def test_only_a_wide_change_leaves_tests_out_and_it_names_them():
    costly = [file for file in FILES if file.startswith("tests/integration/")]
    sizes = sorted(sum(package in packages_of(file) for file in costly) for package in SUBJECTS)
    assert sum(sizes[-2:]) <= selection.INTEGRATION_FILES_MAX
    changed = ["tests/integration/conftest.py", *costly[:20]]
    choice = selection.choose(COMMIT, changed=changed, test_files=FILES, turn=0)
    left_out = set(costly) - set(slow_files(choice.checks))
    named = re.findall(r"integration/\w+\.py", choice.explanation.partition("NOT RUN")[2])
    assert left_out == {f"tests/{file}" for file in named} != set()
    assert left_out.isdisjoint(changed)


def test_new_dependencies_are_tried_once_in_their_oldest_versions():
    for turn in range(selection.TURNS):
        names = [check.name for check in chosen("requirements.lock", turn=turn)]
        assert names.count("oldest-deps") == 1


def test_each_test_of_a_cluster_and_each_package_is_in_the_table_of_subjects():
    clusters = [file for file in FILES if file.startswith(("tests/integration", "tests/simul"))]
    assert [file for file in clusters if not packages_of(file)] == [], "see checks/subjects.py"
    assert {package for file in FILES for package in packages_of(file)} == SUBJECTS.keys()
    sources = [path.relative_to(ROOT) for path in ROOT.glob("*/muster*/*/__init__.py")]
    unknown = {path.parent.name for path in sources if package_of(str(path)) == "base"}
    assert unknown == {"base", "ground", "user_agents"}, "the last two have only stubs"


def test_a_release_runs_each_slow_test_and_each_mutant_by_existing_targets():
    assert slow_files(RELEASE) == FILES
    lists = [check.argv[2] for check in RELEASE if check.argv[1] == "sim-mutants"]
    mutants = [name for each in lists for name in each.removeprefix("ONLY=").split(",")]
    assert sorted(mutants) == sorted(path.stem for path in ROOT.glob("tests/mutants/*.patch"))
    makefile = (ROOT / "Makefile").read_text()
    assert [check.name for check in RELEASE if f"\n{check.argv[1]}:" not in makefile] == []
    assert len({check.name for check in RELEASE}) == len(RELEASE)


@pytest.mark.parametrize("count", [1, 4, 10])
def test_parallel_jobs_run_each_check_once(count):
    jobs = [narrowed(RELEASE, None, (index, count)) for index in range(count)]
    assert sorted(check for job in jobs for check in job) == sorted(RELEASE)


def test_only_takes_names_and_first_words_and_refuses_others():
    assert len(narrowed(RELEASE, "acceptance-alerts,mutants", (0, 1))) == 1 + catalog.SHARDS
    with pytest.raises(CannotCheck, match="no check 'mutant'"):
        narrowed(RELEASE, "kernel,mutant", (0, 1))


# --- how they run ---------------------------------------------------------------------------------


def commit(checkout, script, *trailers, at_s=0):
    git = "git -c user.name=a -c user.email=a@example.org"
    environ = {"PATH": os.environ["PATH"], "GIT_COMMITTER_DATE": f"{10**9 + at_s} +0000"}
    message = "\n".join(["change", "", *trailers])
    line = f"{script} && git add -A && {git} commit -q --allow-empty -m '{message}'"
    subprocess.run(line, shell=True, cwd=checkout.root, env=environ, check=True)


@pytest.fixture
def checkout(tmp_path):
    if not shutil.which("git"):
        pytest.skip("needs git")
    made = Checkout(tmp_path / "clone")
    made.root.mkdir()
    commit(made, "git init -q && echo 1 >first")
    return made


def shell(name, script, load=Load.LIGHT):
    return Check(name, ("sh", "-c", f"echo {name} >>../ledger; {script}"), load)


def outcomes(checkout, name):
    return [each.outcome for each in Folder(checkout.results() / checkout.tree()).attempts(name)]


def test_a_change_has_the_recent_commits_and_what_is_not_committed(checkout):
    commit(checkout, "touch old", at_s=1)
    commit(checkout, "mv first 'moved away'", at_s=2 * RECENT_S)
    commit(checkout, "touch last", at_s=2 * RECENT_S + 1)
    (checkout.root / "new").touch()
    assert checkout.changed_since(checkout.base(None)) == ["first", "last", "moved away", "new"]
    assert checkout.changed_since(checkout.base("HEAD~")) == ["last", "new"]
    commit(checkout, "git update-ref refs/remotes/origin/main HEAD~3", at_s=2 * RECENT_S + 2)
    assert "old" in checkout.changed_since(checkout.base(None)), "it has not landed"
    with pytest.raises(CannotCheck, match="nothing"):
        checkout.base("nothing")


FLAKY = shell("a", "echo it broke; [ $(grep -c a ../ledger) -gt 1 ]")


def test_a_failed_check_is_not_repeated_and_keeps_its_log(checkout, tmp_path):
    for _ in range(2):
        assert not run_remaining([FLAKY, shell("b", "true")], checkout)
    assert sorted((tmp_path / "ledger").read_text().split()) == ["a", "b"]
    assert "it broke" in (checkout.results() / checkout.tree() / "a.1/log").read_text()


def test_a_failure_blocks_later_commits_until_one_says_that_it_fixes_it(checkout, capsys):
    attempt = f"{checkout.tree()}/a.1"
    assert not run_remaining([FLAKY], checkout)
    commit(checkout, "touch unrelated")
    assert not run_remaining([FLAKY], checkout)
    assert outcomes(checkout, "a") == ["passed"]
    assert f"{attempt}: IT BLOCKS" in capsys.readouterr().out
    commit(checkout, "touch fix", f"Settles: {attempt}")
    assert run_remaining([FLAKY], checkout)


def test_a_recorded_cause_needs_evidence_and_keeps_the_other_results(checkout, tmp_path, capsys):
    checks = [FLAKY, shell("b", "true")]
    settles = f"Settles: {checkout.tree()}/a.1"
    assert not run_remaining(checks, checkout)
    commit(checkout, "true", settles)
    assert not run_remaining(checks, checkout)
    commit(checkout, "true", settles, "Evidence: the kernel logged a full disk")
    assert run_remaining(checks, checkout)
    assert sorted((tmp_path / "ledger").read_text().split()) == ["a", "a", "b"]
    assert "passed after 1 failed" in capsys.readouterr().out


def test_a_failure_in_another_worktree_blocks_too(checkout, tmp_path):
    commit(checkout, "git worktree add -q ../soak")
    assert not run_remaining([shell("soak-a", "false")], Checkout(tmp_path / "soak"))
    assert not run_remaining([shell("a", "true")], checkout)


def test_a_pass_does_not_count_if_a_file_has_changed_meanwhile(checkout, tmp_path):
    for _ in range(2):
        with pytest.raises(CannotCheck, match="first is not as it was committed"):
            run_remaining([shell("a", "echo 2 >first")], checkout)
    assert outcomes(checkout, "a") == ["interrupted"]


def test_a_failure_counts_although_it_has_left_a_file(checkout, monkeypatch):
    monkeypatch.setenv("PYTHONOPTIMIZE", "1")  # it would remove the assertion
    check = Check("a", (sys.executable, "-c", "open('core', 'w'); assert False"))
    assert not run_remaining([check], checkout)
    assert outcomes(checkout, "a") == ["FAILED"]


def test_a_failed_test_counts_although_its_check_ends_well_and_git_cleans_up(checkout):
    assert not run_remaining([shell("a", "touch $FAILED_TESTS")], checkout)
    commit(checkout, "git clean -fdx")
    assert outcomes(checkout, "a") == ["FAILED"]


def test_a_check_that_a_shutdown_ends_has_not_failed(checkout):
    assert not run_remaining([shell("a", "kill -TERM 0")], checkout)
    assert outcomes(checkout, "a") == ["interrupted"]


def test_a_check_that_hangs_has_failed(checkout, monkeypatch):
    monkeypatch.setattr(running, "TIMEOUT_S", 0.01)
    monkeypatch.setattr(running, "CLEANUP_TIMEOUT_S", 0.01)
    assert not run_remaining([shell("a", "sleep 600")], checkout)
    assert outcomes(checkout, "a") == ["TIMED OUT"]


def test_two_checks_run_at_once(checkout):
    meets = "touch ../{}; until [ -e ../{} ]; do sleep 0.01; done".format
    assert run_remaining([shell("a", meets("a", "b")), shell("b", meets("b", "a"))], checkout)


@pytest.mark.parametrize("seed", range(3))
def test_all_checks_start_and_never_need_more_than_the_lanes(seed):
    rng = random.Random(seed)
    waiting = [shell(str(number), "", rng.choice(list(Load))) for number in range(50)]
    started = []
    while waiting:
        if check := running.next_check(waiting, started):
            waiting.remove(check)
            started.append(check)
        else:
            started.remove(rng.choice(started))
        loads = [check.load for check in started]
        assert sum(loads) <= running.LANES
        assert loads.count(Load.BACKGROUND) <= 1


INTERRUPTED = """
import pathlib, sys
from checks.__main__ import *
running.interrupt_once()
waits = "trap 'sleep .2; touch ../cleaned; exit 1' INT; touch ../began; while sleep .1; do :; done"
check = Check("a", ("sh", "-c", f"{sys.argv[1]}; {waits}"))
run_remaining([check], Checkout(pathlib.Path("clone")))
"""


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
@pytest.mark.parametrize("has_failed", [False, True])
def test_an_interruption_is_no_failure_but_hides_none(number, has_failed, checkout, tmp_path):
    again = [shell("a", "true"), shell("b", "true")]
    environ = {**os.environ, "PYTHONPATH": str(ROOT / "tests")}
    argv = [sys.executable, "-c", INTERRUPTED, "touch $FAILED_TESTS" if has_failed else "true"]
    with subprocess.Popen(argv, cwd=tmp_path, env=environ) as first:
        try:
            wait_for((tmp_path / "began").exists, 120, "the check does not begin")
            assert not run_remaining(again, checkout)
            assert (tmp_path / "ledger").read_text() == "b\n", "a second process takes the others"
        finally:
            first.send_signal(number)
    assert (tmp_path / "cleaned").exists()
    assert run_remaining(again, checkout) != has_failed
    assert outcomes(checkout, "a") == (["FAILED"] if has_failed else ["interrupted", "passed"])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("file", "source", "is_strict", "code"),
    [
        ("test_it.py", "def test_it(): pytest.skip('no tool')", True, 1),
        ("test_it.py", "def test_it(): pytest.skip('no tool')", False, 0),
        ("test_it.py", "pytest.importorskip('absent')", True, 1),
        ("test_known_histories.py", "def test_it(): pytest.skip('no files')", True, 0),
    ],
)
def test_an_unexpected_skip_fails_a_check(file, source, is_strict, code, tmp_path):
    (tmp_path / "tests").mkdir()
    (tmp_path / "tests" / file).write_text(f"import pytest\n{source}\n")
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "checks.skips", "-n", "1"],
        env={"PYTHONPATH": str(ROOT / "tests"), "FAIL_ON_SKIP": str(int(is_strict))},
        cwd=tmp_path, capture_output=True, text=True,
    )  # fmt: skip
    assert (done.returncode, done.stdout.count("UNEXPECTED SKIP")) == (code, code), done


def test_the_end_of_a_run_repeats_why_a_test_has_failed(checkout, capsys):
    failing = shell("a", "printf 'test_x\\nE   the judge objects\\n' >$FAILED_TESTS; seq 999")
    assert not run_remaining([failing], checkout)
    assert "a: E   the judge objects\nThis run took" in capsys.readouterr().out
