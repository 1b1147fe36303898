"""The arguments of `muster data export`, `import`, and the verbs for snapshots."""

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
    _add_snapshot_verbs(verbs)


def _add_snapshot_verbs(verbs: Verbs) -> None:
    snapshot = verbs.add("snapshot", "retain a snapshot of a btrfs volume now")
    snapshots = verbs.add("snapshots", "list the retained snapshots")
    ls = verbs.add("ls", "list a directory of a retained snapshot")
    cp = verbs.add("cp", "copy a file out of a retained snapshot, also while the program runs")
    restore = verbs.add("restore", "restore a stopped program's files from a retained snapshot")
    for verb in (snapshot, snapshots, ls, cp, restore):
        # Without a name, the verb is the name: earlier releases show a program that is so called.
        verb.add_argument("name", metavar="NAME", nargs="?", help="a program")
    at = (
        "take the newest snapshot up to this local time or age, such as "
        "'2026-11-29 03:00' or 2h; or the snapshot whose id begins so; or latest"
    )
    for verb in (ls, cp):
        verb.add_argument(
            "path", metavar="PATH", nargs="?", help="absolute, or relative to the first --data"
        )
        verb.add_argument("--at", metavar="TIME", help=f"{at} (the default)")
    cp.add_argument(
        "file", metavar="FILE", nargs="?", help="a new file, a directory, or - for standard output"
    )
    restore.add_argument("--at", metavar="TIME", help=f"required: {at}")
    restore.add_argument(
        "--path",
        metavar="PATH",
        action="append",
        help="restore only this file or directory (repeatable); a relative path begins at the "
        "first --data",
    )


def run(args: argparse.Namespace, context: Context) -> int:
    """Carry out one of these verbs."""
    from muster.scheduler.commands.data_snapshots import run_restore, run_snapshot, run_snapshots
    from muster.scheduler.commands.data_transfer import run_export, run_import
    from muster.scheduler.commands.snapshot_files import run_cp, run_ls

    actions = {
        "export": run_export,
        "import": run_import,
        "snapshots": run_snapshots,
        "snapshot": run_snapshot,
        "ls": run_ls,
        "cp": run_cp,
        "restore": run_restore,
    }
    return actions[args.verb](args, context)
