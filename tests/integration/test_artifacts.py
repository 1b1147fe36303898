"""Artifacts and large code, on real nodes."""

from __future__ import annotations

import json
import os
import random
import re
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from integration.conftest import fresh_network
from muster.node.commands.local_cluster import LocalCluster, wait_for
from testkit.daemons import IN_TIME_S, answer_of, muster, with_workers
from testkit.file_systems import public_directory
from testkit.wheels import only_wheels, write_runtime, write_wheel

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("artifacts")]

PAGE = Path(__file__).parents[2] / "docs/programs/artifacts.md"


@pytest.fixture(scope="module")
def node():
    """One host, in a directory that other users can enter."""
    with public_directory() as name:
        directory = Path(name)
        write_runtime(directory / "wheels")
        settings = {"worker": {"wheel_dirs": [f"{directory}/wheels"]}}
        with LocalCluster(directory, 1, network=fresh_network(), settings=settings) as cluster:
            yield with_workers(cluster)


@pytest.fixture(autouse=True)
def _in_own_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def unpacked(node, name):
    return list(node.directory.glob(f"*-environments/blobs/*-{name}"))


def large_project(name):
    project = Path(name)
    project.mkdir()
    rng = random.Random(1)
    for number in range(2_000):
        (project / f"m{number}.py").write_text(f"N = {number}  # {rng.randbytes(200).hex()}")
    (project / "words.txt").write_text("tea")
    return project


def test_the_guide_works_and_its_agent_is_exported_and_restored(node):
    agent, test = re.findall(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL)
    (script,) = re.findall(r"```sh\n(.*?)```", PAGE.read_text(), re.DOTALL)
    Path("embed.py").write_text(agent)
    path = f"{Path(sys.executable).parent}:{os.defpath}"
    environ = {"PATH": path, "MUSTER_SOCKET": str(node.socket)}
    assert b"0.25" in subprocess.check_output(["sh", "-ec", script], env=environ)
    subprocess.run([sys.executable, "-c", f"{test}\ntest_a_word_has_its_vector()"], check=True)
    assert re.search(r"model +[\d.]+ KiB", muster(node, "ps", "embed"))

    Path("export.toml").write_text(muster(node, "export", "embed"))
    assert "unchanged" in muster(node, "apply", "export.toml", "--json")
    Path("other.toml").write_text(Path("export.toml").read_text().replace("[embed", "[other"))
    assert "has no stored artifact" in muster(node, "apply", "other.toml", "--yes", code=2)

    muster(node, "backup", "backups")
    assert unpacked(node, "embed")
    muster(node, "rm", "embed")
    wait_for(lambda: not unpacked(node, "embed"), 2 * IN_TIME_S, "the files stay")
    assert "sent the artifact" in muster(node, "restore", "backups", "--only", "embed")
    muster(node, "start", "embed")
    assert "0.25" in muster(node, "call", "embed", "embed", "word=tea")
    next(Path("backups").glob("*/blobs/*")).write_text("damage")
    assert "is damaged" in muster(node, "backup", "check", "backups", code=1)


def test_a_pool_has_large_code_without_its_artifact(node):
    large_project("crunch")
    muster(node, "run", "--pool", "crunch", "--processes", "1", "--artifact", "w=crunch/words.txt")
    assert "--replace" in muster(node, "run", "--pool", "crunch", "--artifact", "w=unread", code=8)
    text = "__import__('m1999').N, __import__('muster').artifact('w').read_text()"
    with node.client(IN_TIME_S) as client, client.executor("crunch") as pool:
        assert pool.submit(eval, text).result() == (1999, "tea")
        assert pool.submit(os.system, "rm m0.py").result() == 0
    assert any((each / "files/m0.py").exists() for each in unpacked(node, "crunch"))
    assert sum((each / "files/words.txt").exists() for each in unpacked(node, "crunch")) == 1
    Path("export.toml").write_text(muster(node, "export", "crunch"))
    assert '"changed"' not in muster(node, "apply", "export.toml", "--json")


def test_a_job_has_a_large_project_and_a_large_lock(node, monkeypatch):
    for name, value in only_wheels(node.cluster.directory / "wheels").items():
        monkeypatch.setenv(name, value)
    project = large_project("report")
    wheel = write_wheel(project, "colour", "7")
    with zipfile.ZipFile(wheel, "a") as archive:
        archive.writestr("colour.bin", random.Random(1).randbytes(400_000))
    (project / "requirements.txt").write_text(f"./{wheel.name}")
    (project / "job").write_text(
        "#!/usr/bin/env python\nimport colour, m8\nprint(colour.VERSION, m8.N)"
    )
    (project / "job").chmod(0o755)
    output = muster(node, "run", "--once", "--deps", "--project", "report", "./job")
    assert re.search(r"(?s)sent its code.*sent its lock.*\n7 8\n", output)


GROUP = """
[site]
artifact = { both = "both.txt" }
members = [
    { name = "a", user = "nobody", command = "sleep 600", artifact = { own = "own.txt" } },
    { name = "b", user = "daemon", command = "sleep 600" },
]
"""


@pytest.mark.root
def test_only_its_user_reads_an_artifact_and_a_limited_deploy_replaces_it(node, monkeypatch):
    def shell(member, script, code=0):
        return muster(node, "exec", f"site/{member}", "--", "sh", "-c", script, code=code).strip()

    for name, text in {"site.toml": GROUP, "both.txt": "both", "own.txt": "old"}.items():
        Path(name).write_text(text)
    muster(node, "apply", "site.toml", "--yes")
    assert shell("a", "cat $MUSTER_ARTIFACT_BOTH $MUSTER_ARTIFACT_OWN") == "bothold"
    assert shell("b", "cat $MUSTER_ARTIFACT_BOTH $MUSTER_ARTIFACT_OWN") == "both"
    path = shell("a", "echo $MUSTER_ARTIFACT_OWN")
    assert "Permission denied" in shell("b", f"cat {path}", code=1)
    shell("a", f"chmod +w {path} || touch {path} || touch {path}.new || rm -f {path}", code=1)
    shell("a", f"mv {Path(path).parent} {Path(path).parent}.old", code=1)

    token = muster(node, "token", "create", "ci", "--role", "deploy", "--only", "site", "--json")
    Path("own.txt").write_text("new")
    with monkeypatch.context() as limited:
        limited.setenv("MUSTER_TOKEN", json.loads(token)["token"])
        output = muster(node, "apply", "site.toml", "--yes")
    assert re.search(r"(?s)affects only a\).*member a: artifact own: \w{12} -> \w{12}", output)
    assert re.findall(r"sent the artifact (\w+)", output) == ["own"]
    assert shell("a", "cat $MUSTER_ARTIFACT_OWN") == "new"
    assert len(set(re.findall(r"a/own .* (\w{12})", muster(node, "history", "site")))) == 2


def test_a_program_without_a_copy_waits_until_its_files_are_deployed_again(lone_node):
    node = with_workers(lone_node.cluster)
    Path("a.toml").write_text('[app]\ncommand = "sleep 600"\nartifact = { own = "a.toml" }')
    muster(node, "apply", "a.toml", "--yes")
    node.kill_host()
    for directory in (node.directory / "state/blobs", *unpacked(node, "app")):
        shutil.rmtree(directory)
    with_workers(node.cluster)
    wait_for(lambda: "the artifact own: " in muster(node, "ps"), IN_TIME_S, "there is no reason")
    (instance,) = answer_of(node, "programs.list").programs[0].copies
    assert (instance.state, instance.failures) == ("waiting", 0)
    assert "the backup lacks blobs/" in muster(node, "backup", "backups", code=1)
    assert "sent the artifact" in muster(node, "apply", "a.toml", "--yes")
    assert "running" in muster(node, "ps")


def test_verify_replaces_damaged_files_of_an_artifact_and_of_large_code(node):
    large_project("rotten")
    Path("weights").mkdir()
    Path("weights/vectors.json").write_text('{"tea": [0.25]}')
    muster(node, "run", "--pool", "rotten", "--processes=1", "--artifact=model=weights")
    files = [each / "files" for each in unpacked(node, "rotten")]
    names = "vectors.json", "m7.py"
    before = {path: path.read_text() for at in files for name in names for path in at.rglob(name)}
    assert len(before) == 2
    for path, text in before.items():
        path.chmod(0o644)
        path.write_text(text[::-1])
    assert muster(node, "blobs", "rotten", "--verify", code=1).count("failed its last check") == 2
    assert {path: path.read_text() for path in before} == before
    assert "replaced the damaged file 'vectors.json'" in muster(node, "logs", "rotten")
    muster(node, "blobs", "rotten", "--verify")

    def needs_restart():
        return "may have read it" in str(answer_of(node, "status"))

    wait_for(needs_restart, IN_TIME_S, "the status lacks the damage")
    muster(node, "restart", "rotten")
    wait_for(lambda: not needs_restart(), IN_TIME_S, "the problem stays")
    muster(node, "rm", "rotten")
