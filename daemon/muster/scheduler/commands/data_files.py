"""The arguments of `muster data export`, `import`, `snapshots` and `restore`."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import argparse

    from muster.control.cli.context import Context
    from muster.control.cli.parser import Verbs


def add_verbs(verbs: Verbs) -> None:
    """Add these verbs to `muster data`."""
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
    snapshots = verbs.add("snapshots", "list the snapshots that --data-keep has retained")
    restore = verbs.add("restore", "restore a stopped program's files from a retained snapshot")
    for verb in (snapshots, restore):
        # Without a name, the verb is the name: earlier releases show a program that is so called.
        verb.add_argument("name", metavar="NAME", nargs="?", help="a program")
    restore.add_argument(
        "--at",
        metavar="TIME",
        help="required: take the newest snapshot up to this local time or age, such as "
        "'2026-11-29 03:00' or 2h; or the snapshot whose id begins so; or latest",
    )
    restore.add_argument(
        "--path",
        metavar="PATH",
        action="append",
        help="restore only this file or directory (repeatable); a relative path begins at the "
        "first --data",
    )


def run(args: argparse.Namespace, context: Context) -> int:
    """Carry out one of these verbs."""
    from muster.scheduler.commands.data_snapshots import run_restore, run_snapshots
    from muster.scheduler.commands.data_transfer import run_export, run_import

    actions = {
        "export": run_export,
        "import": run_import,
        "snapshots": run_snapshots,
        "restore": run_restore,
    }
    return actions[args.verb](args, context)
