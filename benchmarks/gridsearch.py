"""GridSearchCV on a pool, beside joblib's default backend.

Run by `make bench NAME=gridsearch`, as root, with the pool of the benchmark `map`. A cell is the
number of candidates. Each fits five decision trees on 20 MB. A turn is one whole search with
`n_jobs=-1`, and its time is in the column of the latency. All turns must give the same scores.
"""

from __future__ import annotations

import argparse
import sys
from typing import Final

from map import programs
from support.comparison.report import Headline
from support.comparison.running import Comparison, add_options, parse, run
from support.comparison.servers import no_servers
from support.comparison.sides import Side
from testkit.recording import add_record_option

SIDES: Final = {
    "joblib": Side(
        driver="grid_search", servers=no_servers, after_process="nothing", after_host="nothing"
    )
}


def read_cell(text: str) -> str:
    if not (text.isdecimal() and int(text)):
        raise argparse.ArgumentTypeError(f"{text}: give the number of candidates")
    return text


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cells", nargs="+", type=read_cell, default=("14",))
    add_options(parser, list(SIDES), rounds=3, seconds=None)
    add_record_option(parser)
    arguments = parse(parser)
    if arguments.release:
        parser.error("--release: that release has no joblib backend")
    comparison = Comparison(
        name="gridsearch",
        driver="grid_search",
        after_process="the fit is repeated",
        after_host="its fits are repeated on other hosts",
        programs=programs,
        peers=SIDES,
        title="{} candidates in five folds, on 20 MB".format,
        headlines=[
            Headline(f"time of {cell} candidates ÷ joblib", cell, "joblib", "latency_ms")
            for cell in arguments.cells
        ],
    )
    return run(comparison, arguments)


if __name__ == "__main__":
    sys.exit(main())
