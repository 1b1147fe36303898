"""The two levels of checks leave nothing out, and count no result that they have not seen."""

import os
import random
import re
import shutil
import signal
import subprocess
import sys

import pytest

from checks import catalog, running, selection
from checks.__main__ import narrowed
from checks.catalog import Check
from checks.checkout import RECENT_S, CannotCheck, Checkout
from checks.results import Folder
from checks.subjects import SUBJECTS, package_of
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
    commands = {check.command for checks in turns for check in checks}
    for name, test in catalog.TESTS.items():
        assert (f"make acceptance NAME={name}" in commands) != test.needs_quiet


@pytest.mark.parametrize(
    ("changed", "test"),
    [
        ("daemon/muster/ingress/accounts.py", "tests/integration/test_ingress.py"),
        ("protocol/muster_protocol/volumes/new.py", "tests/unit/daemon/volumes/test_power_cut.py"),
        ("protocol/muster_protocol/limits.py", "tests/integration/test_hostile.py"),
        ("tests/testkit/routed_sites.py", "tests/integration/test_ingress.py"),
        ("tests/deviations/conftest.py", "tests/deviations/test_applying.py"),
        ("docs/operating/runbooks.md", "tests/operating/test_runbooks.py"),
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


def commit(checkout, script, *, at_s=0):
    git = "git -c user.name=a -c user.email=a@example.org"
    environ = {"PATH": os.environ["PATH"], "GIT_COMMITTER_DATE": f"{10**9 + at_s} +0000"}
    line = f"{script} && git add -A && {git} commit -qm change"
    subprocess.run(line, shell=True, cwd=checkout.root, env=environ, check=True)


@pytest.fixture
def checkout(tmp_path):
    if not shutil.which("git"):
        pytest.skip("needs git")
    made = Checkout(tmp_path / "clone")
    made.root.mkdir()
    commit(made, "git init -q && echo 1 >first")
    return made


def shell(name, script):
    return Check(name, ("sh", "-c", f"echo {name} >>../ledger; {script}"))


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


@pytest.mark.parametrize("seed", range(5))
def test_a_check_is_repeated_until_it_has_passed_and_the_table_says_so(
    seed, checkout, tmp_path, capsys
):
    needed = dict(zip("abc", random.Random(seed).sample([1, 2, 3], 3), strict=True))
    checks = [shell(name, f"[ $(grep -c {name} ../ledger) = {n} ]") for name, n in needed.items()]
    runs = [running.run_remaining(checks, checkout, Folder(tmp_path / "kept")) for _ in range(4)]
    assert runs == [False, False, True, True]
    assert {name: (tmp_path / "ledger").read_text().count(name) for name in needed} == needed
    assert capsys.readouterr().out.rpartition("Commit")[2].count("passed at attempt") == 2


def test_a_result_does_not_count_if_a_file_has_changed_meanwhile(checkout, tmp_path):
    folder = Folder(tmp_path / "kept")
    for _ in range(2):
        with pytest.raises(CannotCheck, match="first differs"):
            running.run_remaining([shell("a", "echo 2 >first")], checkout, folder)
    assert (folder.attempts("a"), (tmp_path / "ledger").read_text()) == ([], "a\n")


def test_a_failure_counts_although_it_has_left_a_file(checkout, tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONOPTIMIZE", "1")  # it would remove the assertion
    check = Check("a", (sys.executable, "-c", "open('core', 'w'); assert False"))
    folder = Folder(tmp_path / "kept")
    assert not running.run_remaining([check], checkout, folder)
    assert [result.outcome for result in folder.attempts("a")] == ["FAILED"]


def test_a_failure_or_a_hang_fails_the_run_but_stops_no_other_check(checkout, monkeypatch, capsys):
    assert not running.run_once([shell("a", "false"), shell("b", "true")], checkout.root)
    assert "1 of 2 passed" in capsys.readouterr().out
    monkeypatch.setattr(running, "TIMEOUT_S", 0.01)
    monkeypatch.setattr(running, "CLEANUP_TIMEOUT_S", 0.01)
    assert running.run(shell("c", "sleep 600"), checkout.root).outcome == "TIMED OUT"


INTERRUPTED = """
from checks.running import *
interrupt_once()
waits = "trap 'sleep 0.2; touch ../cleaned; exit' INT; touch ../began; while :; do sleep 0.1; done"
checks = [Check("a", ("true",)), Check("b", ("sh", "-c", waits))]
run_remaining(checks, Checkout(Path("clone")), Folder(Path("kept")))
"""


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_an_interrupted_check_cleans_up_and_runs_again(number, checkout, tmp_path):
    again = [shell("a", "true"), shell("b", "true")], checkout, Folder(tmp_path / "kept")
    environ = {**os.environ, "PYTHONPATH": str(ROOT / "tests")}
    with subprocess.Popen([sys.executable, "-c", INTERRUPTED], cwd=tmp_path, env=environ) as first:
        try:
            wait_for((tmp_path / "began").exists, 120, "the second check does not begin")
            with pytest.raises(CannotCheck, match="already runs"):
                running.run_remaining(*again)
        finally:
            first.send_signal(number)
    assert (tmp_path / "cleaned").exists()
    assert running.run_remaining(*again)
    assert (tmp_path / "ledger").read_text() == "b\n"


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
