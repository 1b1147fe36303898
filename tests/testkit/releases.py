"""Run the daemons of earlier releases of muster.

Their packages come from this repository's own history, and use the dependencies that are installed.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Final

ROOT = Path(__file__).parents[2]

COMMITS: Final = {
    "0.2.0": "531e7a187a62dfcd368010e89e22ce43e5fdeee8",
    "0.3.0-early": "80e3efab0ee12034bab1ae03d93d1e47773122af",
    "0.3.0": "3abc00f7c69ee83a739f40f3173243d8d4de7ceb",
    "0.4.0": "9e03eb2ee258a2f86a4a57234fc9ac56f015fc4e",
    "0.5.0": "6f77a75d70295fc02f90643f821c7e401dc2b707",
    "0.6.0": "93281ff0225dc96d6282eb1856ab271d1a4399ac",
}
"""The commit of each release, the oldest first. Two releases call themselves 0.3.0. The early one
has programs, but neither volumes nor queues."""

RELEASES: Final = tuple(COMMITS)

UNKNOWN: Final = {"worker": {}}
"""Settings for `LocalCluster` that leave out a section which the oldest release refuses."""

SHELL: Final = "bash"
"""The shell for a program whose volume an earlier release replicates. Dash starts commands with
vfork, and releases up to 0.4.0 cannot freeze it at that moment: they stop the child first."""

CHILD: Final = re.compile(r'(sys\.executable|(?<=\()python), ("-Im"|"-P", "-m"|"-m")')
"""How a release starts one of its own modules: a helper, or a process of agents."""


class Missing(Exception):
    """This checkout does not contain the commit of an earlier release."""


def since(release: str) -> tuple[str, ...]:
    """This release and all later ones."""
    return RELEASES[RELEASES.index(release) :]


def unpack(release: str, directory: Path) -> Path:
    """Unpack the packages of a release or a commit into `directory`, which is new. Returns it.

    Its version gets the commit as a label, because this release may have the same number.
    Errors: Missing in a checkout without the commit (a shallow one).
    """
    commit = COMMITS.get(release, release)
    archive = subprocess.run(
        ["git", "-C", str(ROOT), "archive", "--format=tar", commit, "daemon", "protocol"],
        capture_output=True,
        check=False,
    )
    if archive.returncode:
        raise Missing(f"the commit of {release} is not in this checkout")
    directory.mkdir(parents=True)
    subprocess.run(
        ["tar", "-x", "--strip-components=1", "-C", str(directory)],
        input=archive.stdout,
        check=True,
    )
    example = directory / "muster/base/config/example.toml"
    if example.is_symlink():  # it points out of the packages
        example.unlink()
        show = ["git", "-C", str(ROOT), "show", f"{commit}:configs/example.toml"]
        example.write_bytes(subprocess.check_output(show))
    version = directory / "muster" / "version.py"
    if not version.exists():
        version = version.with_name("__init__.py")
    rewrite(version, r'(__version__ = "[^"]+)', rf"\1+{commit[:7]}")
    _keep_children_in_release(directory / "muster")
    return directory


def _keep_children_in_release(package: Path) -> None:
    """A worker gives PYTHONPATH neither to agents nor to its helpers, such as the sender of a
    volume or the ingress. They would run the installed release. After this, they run whatever is in
    that path when they start, as on a host whose package is replaced. Commands pass their whole
    environment on, and need no change."""
    path = '"PYTHONPATH=" + __import__("os").environ.get("PYTHONPATH", "").partition(":")[0]'
    starters = [
        file
        for file in package.rglob("*.py")
        if not {"cli", "commands"} & set(file.relative_to(package).parts)
        and CHILD.search(file.read_text())
    ]
    for file in starters:
        file.write_text(CHILD.sub(rf'"/usr/bin/env", {path}, \1, "-Pm"', file.read_text()))


def knowing_no_version(packages: Path, directory: Path) -> Path:
    """A copy of a release that supports only cluster version 0. Tests need such a copy, because
    every release that can be built here supports version 1."""
    copied = shutil.copytree(packages, directory / "knows-less")
    rewrite(copied / "muster_protocol" / "wire" / "hello.py", r"(MINOR_MAX: Final = )1", r"\g<1>0")
    return copied


def rewrite(path: Path, pattern: str, replacement: str) -> None:
    """Replace the only match of `pattern` in a file."""
    text, count = re.subn(pattern, replacement, path.read_text())
    assert count == 1, f"{path}: {pattern} fits {count} places"
    path.write_text(text)


def environment(packages: Path) -> Mapping[str, str]:
    """The environment in which `python -m muster` runs this release. Other entries of PYTHONPATH
    stay. Only the first process compiles the release, although containers often forbid to keep
    bytecode."""
    others = os.environ.get("PYTHONPATH", "")
    path = os.pathsep.join(filter(None, [str(packages), others]))
    return {"PYTHONPATH": path, "PYTHONDONTWRITEBYTECODE": ""}
