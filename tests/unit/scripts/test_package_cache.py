"""The tests on booted hosts never get a package that is older than the checkout."""

from __future__ import annotations

import shutil
import subprocess

import pytest

from systemd import builds


@pytest.mark.skipif(not shutil.which("git"), reason="needs git")
def test_only_the_package_of_an_unchanged_commit_is_used_again(tmp_path, monkeypatch):
    root = tmp_path / "checkout"
    root.mkdir()
    (root / ".gitignore").write_text("build/\n")
    source = root / "source"
    built = []

    def build(_, out, revision):
        built.append(source.read_text())
        out.mkdir(exist_ok=True)
        shutil.copy(source, out / f"{revision}.deb")

    def commit(text):
        source.write_text(text)
        git = "git -c user.name=a -c user.email=a@test -c commit.gpgsign=false"
        script = f"{git} init && {git} add . && {git} commit --no-verify -m {text}"
        subprocess.run(["sh", "-c", script], cwd=root, check=True, capture_output=True)

    def package():
        builds.current_packages(tmp_path, "1", root=root)
        return (tmp_path / "1.deb").read_text()

    monkeypatch.setattr(builds, "build_packages", build)
    commit("first")
    assert package() == package() == "first"
    source.write_text("edited")
    assert package() == "edited"
    source.write_text("first")
    assert package() == "first"
    commit("second")
    assert package() == "second"
    assert built == ["first", "edited", "second"]
