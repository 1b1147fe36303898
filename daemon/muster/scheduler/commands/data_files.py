"""`muster data export` and `import`: their arguments. `data_transfer` does the work."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import argparse

    from muster.control.cli.context import Context
    from muster.control.cli.parser import Verbs


def add_verbs(verbs: Verbs) -> None:
    """Add `export` and `import` to `muster data`."""
    export = verbs.add("export", "export a volume to a tar archive, from any host")
    bring = verbs.add("import", "import a volume from a tar archive, and start the stopped program")
    for verb, stream in ((export, "output"), (bring, "input")):
        verb.add_argument("name", metavar="NAME", help="a program")
        verb.add_argument(
            "file",
            metavar="FILE",
            help=f"NAME.tar, or with .gz, .bz2, .xz or .zst; - for standard {stream}",
        )
    export.add_argument(
        "--stale", action="store_true", help="take the newest replica in reach, however old it is"
    )
    bring.add_argument(
        "--to", metavar="NODE", help="the host (default: this one, if it can run the program)"
    )


def run(args: argparse.Namespace, context: Context) -> int:
    """Carry out one of these verbs."""
    from muster.scheduler.commands.data_transfer import run_export, run_import

    return run_export(args, context) if args.verb == "export" else run_import(args, context)
