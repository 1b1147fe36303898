"""The tests on booted hosts never get a package that is older than the checkout."""

from __future__ import annotations

import shutil
import subprocess

import pytest

from hostkit import packages


@pytest.mark.skipif(not shutil.which("git"), reason="needs git")
def test_a_package_is_used_again_only_while_its_files_are_unchanged(tmp_path, monkeypatch):
    root = tmp_path / "checkout"
    (root / "tests").mkdir(parents=True)
    subprocess.run(["git", "init", "-q"], cwd=root, check=True)
    source = root / "source"
    built = []

    def build(_, out, *revisions):
        built.append(source.read_text())
        for revision in revisions:
            shutil.copy(source, out / f"{revision}.deb")

    def package_of(text):
        source.write_text(text)
        return packages.current(root=root).read_text()

    monkeypatch.setenv("MUSTER_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr(packages, "build", build)
    assert package_of("first") == "first"
    assert package_of("edited") == "edited"
    (root / "tests/test_new.py").touch()
    assert package_of("first") == "first"
    assert built == ["first", "edited"]
