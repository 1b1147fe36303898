"""Check that the simulations find each defect of `tests/mutants`: `make sim-mutants`.

A checker that never fails proves nothing. So each patch is applied to a copy of the sources, and
the simulations run with seeds that find no failure without the patch. The script prints how many
seeds each defect took, and fails if one is not found. `ONLY=two-voters-at-once,late-reset-counts`
tries only these two. A line `Tier: raft` above a patch's diff limits its runs to that kind of
simulation, which saves most of the time. `Seed: 17` begins the search at a seed that has found the
defect. `Test: PATH::NAME` names a simulated scenario that has to fail instead.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

ROOT = Path(__file__).parents[1]
SEEDS = 1_000
SEEDS_BY_TIER = {"shared": 10_000}
"""A run of shared data takes only milliseconds, and some of its races are rare."""
SEARCH_TIMEOUT_S = 480
SOURCES = ("daemon", "protocol", "simulator", "tests", "scripts")
PATHS = ("daemon", "protocol", "simulator", "tests")


def hunt(patch: Path) -> tuple[int, str]:
    """Run the simulations on sources with this defect. Returns the number of runs, and what has
    found it; "" if nothing has."""
    header = dict(re.findall(r"^(Tier|Seed|Test): (.+)$", patch.read_text(), re.MULTILINE))
    with tempfile.TemporaryDirectory(prefix="muster-mutant-") as directory:
        tree = Path(directory)
        for source in SOURCES:
            # The copies keep their times, so Python compiles only the patched files again.
            shutil.copytree(ROOT / source, tree / source)
        shutil.copy(ROOT / "pyproject.toml", tree)
        subprocess.run(["git", "apply", str(patch)], cwd=tree, check=True)
        if test := header.get("Test"):
            has_failed = run_python(tree, "-m", "pytest", test).returncode
            return 1, test.partition("::")[2] if has_failed else ""
        return search(tree, header.get("Tier", ""), start=header.get("Seed", "1"))


def search(tree: Path, tier: str, *, start: str) -> tuple[int, str]:
    options = [f"--start={start}", f"--seeds={SEEDS_BY_TIER.get(tier, SEEDS)}"]
    if tier:
        options.append(f"--only={tier}")
    done = run_python(tree, "scripts/sim.py", "--json", f"--within={SEARCH_TIMEOUT_S}", *options)
    result = json.loads(done.stdout)
    failure = result["failure"]
    return result["runs"], "{checker} ({tier}, seed {seed})".format_map(failure) if failure else ""


def run_python(tree: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Errors: RuntimeError if the command ends without a verdict."""
    path = os.pathsep.join(str(tree / path) for path in PATHS)
    done = subprocess.run(
        [sys.executable, *arguments],
        cwd=tree,
        # A test that finds the defect is no failure of the check that runs this script.
        env={**os.environ, "PYTHONPATH": path, "FAILED_TESTS": ""},
        capture_output=True,
        text=True,
        check=False,
    )
    if done.returncode not in (0, 1) or not done.stdout:
        raise RuntimeError(f"{' '.join(arguments)}: {done.stdout}{done.stderr}")
    return done


def chosen() -> list[Path]:
    """The patches named in `ONLY`, or all of them."""
    patches = {patch.stem: patch for patch in sorted((ROOT / "tests/mutants").glob("*.patch"))}
    names = os.environ.get("ONLY")
    if not names:
        return list(patches.values())
    if unknown := [name for name in names.split(",") if name not in patches]:
        sys.exit(f"tests/mutants has no {', '.join(unknown)}")
    return [patches[name] for name in names.split(",")]


def main() -> int:
    patches = chosen()
    survived = 0
    print(f"{'defect':30} {'seeds':>5} {'seconds':>7}  found by")
    for patch in patches:
        started = time.monotonic()
        runs, found_by = hunt(patch)
        survived += not found_by
        took_s = time.monotonic() - started
        print(f"{patch.stem:30} {runs:>5} {took_s:>7.1f}  {found_by or 'SURVIVED'}", flush=True)
    print(f"{len(patches) - survived} of {len(patches)} defects were found")
    return 1 if survived else 0


if __name__ == "__main__":
    sys.exit(main())
