"""`muster hosts`: its arguments. The modules beside this one do the work."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from muster.control.cli.context import Command, Context
from muster.control.cli.parser import Parser, Verbs, seconds
from muster.node.commands.worker_options import OPTIONS

if TYPE_CHECKING:
    import argparse

EXAMPLES = """
muster hosts setup root@a root@b ops@c --allow-pushed-image '*' --allow-data /srv
muster hosts setup root@d          # add a host
muster hosts setup                 # apply hosts.toml after you have edited it
muster hosts reboot --apt-upgrade
muster hosts upgrade               # to the release of this command
muster hosts replace b root@e
muster hosts check
"""

HELP = """
These commands run on your own machine. They reach the hosts with ssh, as root or with sudo, and
keep their list in hosts.toml. Repeat an interrupted command to finish it. For a guide, see
docs/operating/hosts.md.
"""

DESTINATION: Final = "[USER@]HOST[:PORT]"

WAIT_S: Final = 900.0
"""Servers with much memory need several minutes for a boot."""


def _arguments(parser: Parser) -> None:
    parser.epilog = HELP
    verbs = Verbs(parser)
    setup = verbs.add("setup", "install muster, and create or extend the cluster")
    setup.add_argument("destinations", nargs="*", metavar=DESTINATION, help="hosts to add")
    setup.add_argument(
        "--network",
        metavar="CIDR|wireguard",
        help="how the hosts reach each other (default: the private network that all share)",
    )
    for key, (option, metavar, what) in OPTIONS.items():
        setup.add_argument(
            option,
            dest=f"allowed_{key}",
            metavar=metavar,
            action="append",
            help=f"allow {what} (repeatable)",
        )
    reboot = verbs.add("reboot", "drain and reboot one host after another")
    reboot.add_argument("names", nargs="*", metavar="NAME", help="only these hosts")
    reboot.add_argument(
        "--if-needed",
        action="store_true",
        help="only hosts with a new kernel, new libraries or pending updates",
    )
    reboot.add_argument(
        "--apt-upgrade", action="store_true", help="upgrade each host's packages before its reboot"
    )
    upgrade = verbs.add("upgrade", "install a release of muster on one host after another")
    replace = verbs.add("replace", "put a new host in the place of a dead or a living one")
    replace.add_argument("old", metavar="OLD", help="the name of a host")
    replace.add_argument("new", metavar=DESTINATION, help="the new host")
    check = verbs.add("check", "compare the hosts with hosts.toml; exit with 1 if they differ")
    for verb in (setup, upgrade, replace):
        verb.add_argument(
            "--package",
            metavar="FILE|DIR",
            help="muster's Debian package (default: from each host's apt source, or built there)",
        )
    for verb in (setup, reboot, upgrade, replace):
        verb.add_argument(
            "--wait",
            type=seconds,
            default=WAIT_S,
            metavar="TIME",
            help="how long to wait for a host and its programs (default: 15m)",
        )
        verb.add_argument("--yes", action="store_true", help="do not ask for confirmation")
    for verb in (setup, reboot, upgrade, replace, check):
        verb.add_argument("--file", default="hosts.toml", help="default: hosts.toml")


def _run(args: argparse.Namespace, context: Context) -> int:
    from muster.hosts.commands import replacing, rounds, setting_up
    from muster.hosts.commands.fleet import Fleet

    verbs = {
        "setup": setting_up.setup,
        "check": setting_up.check,
        "reboot": rounds.reboot,
        "upgrade": rounds.upgrade,
        "replace": replacing.replace,
    }
    with Fleet(context, args) as fleet:
        try:
            return verbs[args.verb](args, fleet)
        except KeyboardInterrupt:
            what = "a step that a host has begun goes on, even a reboot"
            context.terminal.note(f"{what}: repeat this command to finish the rest")
            raise


HOSTS = Command(_run, EXAMPLES, _arguments, asks_daemon=False)
