"""Adds the source archive to each wheel and sdist. All other settings are in pyproject.toml."""

import runpy
from pathlib import Path

from setuptools import setup
from setuptools.command.build_py import build_py
from setuptools.command.sdist import sdist

ROOT = Path(__file__).parent
SOURCE = runpy.run_path(str(ROOT / "daemon/muster/hosts/source.py"))


def add_archive(packages: Path) -> None:
    """An sdist is not complete, but has the archive already."""
    if SOURCE["is_complete"](ROOT):
        (packages / SOURCE["ARCHIVE"]).write_bytes(SOURCE["pack"](ROOT))


class BuildPy(build_py):
    def run(self) -> None:
        super().run()
        if not self.editable_mode:
            add_archive(Path(self.build_lib))


class Sdist(sdist):
    def make_release_tree(self, base_dir: str, files: list[str]) -> None:
        super().make_release_tree(base_dir, files)
        add_archive(Path(base_dir, "daemon"))


setup(cmdclass={"build_py": BuildPy, "sdist": Sdist})
