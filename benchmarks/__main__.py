"""List the benchmarks, or run one: `make bench NAME=etcd ARGS="--rounds 1"`.

Each file in this directory is a benchmark, and the first line of its docstring describes it. A file
has the prefix `bench_` only if it would otherwise shadow a module of the standard library.
"""

from __future__ import annotations

import ast
import os
import sys
from pathlib import Path
from typing import Final

HERE: Final = Path(__file__).resolve().parent
BENCHMARKS: Final = {path.stem.removeprefix("bench_"): path for path in HERE.glob("[a-z]*.py")}


def summary(path: Path) -> str:
    return (ast.get_docstring(ast.parse(path.read_text())) or "").partition("\n")[0]


def main(name: str = "", *options: str) -> int:
    if name in BENCHMARKS:
        # In the environment, because benchmarks start the programs of `support`.
        os.environ["PYTHONPATH"] = os.pathsep.join(map(str, (HERE, HERE.parent / "tests")))
        os.execv(sys.executable, [sys.executable, str(BENCHMARKS[name]), *options])
    if name or options:
        mistake = f"there is no benchmark {name!r}" if name else "ARGS needs a NAME"
        print(f"make bench: {mistake}; `make bench` lists the names", file=sys.stderr)
        return 2
    for each, path in sorted(BENCHMARKS.items()):
        print(f"{each:10} {summary(path)}")
    print("\n`make bench NAME=etcd` runs one. Add ARGS=--help to see its options.")
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
