"""The options that declare a program, for `muster run` and for the tables of `muster apply`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from muster.control.cli.parser import Parser, count, pair, seconds
from muster.scheduler.commands.option_values import (
    entrypoint,
    health,
    instance_count,
    mail_address,
    names,
    number,
    port,
    positive,
    size,
    time_or_zero,
)

MAX_LOSS: Final = "after a failure, start from a replica only if it lacks no more than that"

STOPS: Final = "default: 5s; a unit: 90s; an agent's running actions have that time to finish"

EMAIL_TO: Final = """of failures and moves, instead of email_to in [alerts]; smtp there names the
mail server, by default that of the leader's host"""

OLD_KEYS: Final = {"data-copies": "data-replicas"}
"""Old names of options that still work, each with its usual name."""

MEMBER_ONLY: Final = ("name", "alias", "restart", "await-health")

Option = tuple[str, str, Callable[[str], Any], Any, str]
"""Its names, its value's name and type, the default, and the help. It may be given several times if
the default is a list, and has no value if the type is `bool`."""

CONTAINER_OPTIONS: Final[tuple[Option, ...]] = (
    ("--volume", "V", str, [], "a mount, such as /srv/shop:/data"),
    ("--network", "N", str, "", "its network, such as host"),
    ("--entrypoint", "WORDS", entrypoint, None,
     "in place of the image's entrypoint and command, such as '/bin/sh -c'; '[]' for none"),
    ("--hostname", "NAME", str, "", "its hostname inside"),
    ("--init", "", bool, False, "process 1 is an init that forwards signals and reaps orphans"),
    ("--stop-signal", "SIGNAL", str, "", "such as SIGINT (default: the image's)"),
    ("--shm-size", "SIZE", size, 0, "the size of /dev/shm, such as 256M"),
    ("--tmpfs", "PATH", str, [], "a directory in memory, such as /tmp or /tmp:size=64m"),
    ("--read-only", "", bool, False, "its root file system is read-only"),
    ("--cap-add", "CAP", str, [], "a capability such as NET_ADMIN, if the host allows it"),
    ("--cap-drop", "CAP", str, [], "take a capability away, or ALL"),
    ("--security-opt", "OPTION", str, [], "such as no-new-privileges"),
    ("--pids-limit", "N", positive, 0, "at most so many processes and threads"),
    ("--ulimit", "LIMIT", str, [], "such as nofile=1024:2048"),
)  # fmt: skip
"""They need an `--image`."""

CONTAINER_KEYS: Final = tuple(option[0].removeprefix("--") for option in CONTAINER_OPTIONS)

NEWER_KEYS: Final = frozenset(
    (
        *CONTAINER_KEYS,
        *("file", "env-file", "health-start-period", "healthy-within", "on-failure", "may"),
        *("gpus", "target", "deps", "project", "pool", "processes", "pull"),
    )
) - {"volume", "network"}
"""After the command, these options are the command's own, also without `--`: releases that did not
have them took `muster run --name web serve --file x`."""


def add_options(parser: Parser) -> None:
    """Add the options, and the command at the end."""
    _add_what(parser)
    _add_container(parser)
    _add_health(parser)
    _add_ports_and_volume(parser)
    _add_where_and_when(parser)
    _add(parser, "who is notified", (("--email-to", "ADDRESS", mail_address, [], EMAIL_TO),))
    parser.add_argument(
        "command", nargs="...", metavar="COMMAND", help="the command, last; no shell reads it"
    )


def add_member_options(parser: Parser) -> None:
    """Add `MEMBER_ONLY`. Only a file declares groups, so no help shows them."""
    parser.add_argument("--name", default="")
    parser.add_argument("--alias", action="append", default=[])
    parser.add_argument("--restart", choices=("group", "alone"), default="")
    parser.add_argument("--await-health", action="store_true", default=True)


def _add_what(parser: Parser) -> None:
    _add(parser, "what to run", (
        ("--unit", "U", str, "", "an existing systemd service, instead of a command"),
        ("--module", "M:CLASS", str, "", "a Python agent, by its module and class"),
        ("--python", "PATH", str, "",
         "the interpreter that runs a Python agent; with --deps, a version such as 3.12"),
        ("--deps", "", bool, False,
         ("send a Python agent, script or --project, and let the hosts install the packages of its "
         "PEP 723 header, uv.lock, pyproject.toml or requirements.txt")),
        ("--project", "DIR", str, "", "with --deps: send this directory, and run COMMAND in it"),
        ("--pool", "DIR", str, "",
         "send this directory or Python file to each host, and run the calls of cluster.executor"),
        ("--processes", "N", positive, 0, "of a pool, on each host (default: one for each core)"),
        ("--keyed", "", bool, False,
         "the agent's class has `keyed = True`; needed if it is installed on the hosts"),
        ("-u --user", "U", str, "", "run the command as this user"),
        ("-w --directory", "DIR", str, "", "where it starts (default: the user's home)"),
        ("-e --env", "K=V", pair, [], "an environment variable"),
        ("--env-file", "FILE", str, [], "a file here with lines K=V; --env wins over it"),
        ("--file", "FILE[:PATH]", str, [],
         ("a configuration file or directory here that travels with it: to PATH in a container, "
         "or below $MUSTER_FILES")),
        ("--secret", "NAME[=FILE]", str, [],
         "a secret file, from FILE or standard input; $MUSTER_SECRETS is its directory"),
        ("--may", "ROLE:PATTERN", str, [],
         "a right in the cluster, such as use:'cart*': it gets a token with only these"),
        ("-m --memory", "SIZE", size, 0, "such as 200M"),
        ("--cpus", "N", number, 0.0, "such as 0.5"),
        ("--gpus", "N", positive, 0,
         "each instance waits for so many GPUs of its own: $CUDA_VISIBLE_DEVICES"),
        ("--stop-after", "T", seconds, None,
         f"kill it if it has not ended so long after SIGTERM, such as 10m ({STOPS})"),
        ("--start-within", "T", seconds, None,
         "how long a host may take to import an agent and load its resources (default: 10m)"),
    ))  # fmt: skip


def _add_container(parser: Parser) -> None:
    _add(parser, "a container, which Podman runs", (
        ("--image", "IMAGE", str, "", "the image to run; COMMAND, if there is one, runs inside"),
        *CONTAINER_OPTIONS,
    ))  # fmt: skip


def _add_health(parser: Parser) -> None:
    group = _add(parser, "its health", (
        ("--health", "CHECK", health, None,
         ("""http://..., HOST:PORT, 'COMMAND' for a shell, or '["COMMAND", "WORD"]' without one: """
         "restart the program if this fails three times")),
        ("--health-interval", "T", seconds, None, "check it so often (default: 10s)"),
        ("--health-timeout", "T", seconds, None, "a longer check has failed (default: 5s)"),
        ("--health-failures", "N", count, None,
         "restart it after so many failures in a row (default: 3)"),
        ("--health-start-period", "T", time_or_zero, None,
         ("until its first success, failures count only after this time (default: 1m, or "
         "--healthy-within if that is longer)")),
        ("--healthy-within", "T", seconds, None,
         "a new version has failed if an instance is not healthy by then (default: 5m)"),
        ("--target", "TARGET", str, [],
         "an agent: report a problem if its calls miss '99%% in 100ms', or exceed '1%% errors'"),
    ))  # fmt: skip
    group.add_argument(
        "--on-failure",
        choices=("pause", "rollback"),
        default="",
        help="if a new version fails: pause its rollout, or return to the last good version "
        "(default: on_failure in [cluster])",
    )


def _add_ports_and_volume(parser: Parser) -> None:
    _add(parser, "how clients find it", (
        ("--port", "NAME=PORT", port, [],
         ("such as http=8080; for a container [ADDRESS:]HOST[:INSIDE][/udp], such as http=8080:80, "
         "dns=127.0.0.1:53/udp or rtp=9000-9099/udp")),
        ("--address", "A/P", str, "",
         "an address with its prefix length that its host gets, such as 192.0.2.100/24"),
        ("--where", "COMMAND", str, "",
         "with --address alone: put it on the host on which this succeeds"),
    ))  # fmt: skip
    _add(parser, "its volume (a replica is no backup)", (
        ("--data", "DIR", str, [],
         "a directory that moves with it; repeat it for more: $MUSTER_DATA, $MUSTER_DATA_2 ..."),
        ("--data-every", "T", seconds, None, "replicate a snapshot so often (default: 30s)"),
        ("--data-replicas --data-copies", "N", count, None,
            "keep replicas on so many other hosts (default: 1); 0: it stays where it is"),
        ("--max-loss", "T", time_or_zero, None,
         f"{MAX_LOSS} (default: 5m); 0: it never fails over by itself"),
        ("--data-from", "NODE", str, None,
         "at first, use this host's directory, and keep others aside"),
    ))  # fmt: skip


def _add_where_and_when(parser: Parser) -> None:
    _add(parser, "where", (
        ("--on", "NODE,...", names, [], "only on these nodes"),
        ("--prefer", "NODE,...", names, [], "here if possible, in this order"),
        ("-l --label", "K=V", pair, [], "only on nodes with this label"),
        ("--needs-mount", "PATH", str, [], "only where this is mounted"),
        ("--replicas", "N", instance_count, None, "N instances on different hosts"),
        ("--everywhere", "", bool, False, "one instance on every host"),
        ("--fence", "", bool, False,
         "if its host stops responding, power it off ([fencing]) before it starts elsewhere"),
        ("--balance", "", bool, False, "it may move to a host with less load, as agents may"),
    ))  # fmt: skip
    times = _add(parser, "when", (
        ("--cron", "EXPR", str, "", "run at these times, such as '0 3 * * *'"),
        ("--zone", "Z", str, "", "their time zone (default: ours)"),
        ("--once", "", bool, False, "a job: run it to its end, once"),
        ("--retry", "", bool, False, "retry a job if its host dies while it runs"),
        ("--at-boot", "", bool, False, "a job: run it once on each host after each boot"),
        ("--time-limit", "T", seconds, None, "a job: end it if it runs for longer, such as 2h"),
        ("--like-cron", "", bool, False,
         "a job: give it cron's PATH and SHELL, and wait for its background processes"),
        ("--random-delay", "T", seconds, None,
         "a job: begin up to so much later, so that not all begin at once"),
    ))  # fmt: skip
    times.add_argument(
        "--if-running",
        choices=("skip", "wait"),
        default="skip",
        help="if the last run still goes on: leave the new one out (default), or start it then",
    )
    times.add_argument(
        "--when-alone",
        choices=("stop", "keep"),
        default="stop",
        help="what a host does that loses the cluster: stop the program (default), or keep it "
        "running, although another host may start it, too",
    )


def _add(parser: Parser, title: str, options: tuple[Option, ...]) -> Any:
    group = parser.add_argument_group(title)
    for flags, value, kind, default, text in options:
        settings: dict[str, Any] = {"metavar": value, "type": kind, "default": default}
        if kind is bool:
            settings = {"action": "store_true"}
        elif default == []:
            settings["action"] = "extend" if kind is names else "append"
        group.add_argument(*flags.split(), help=text, **settings)
    return group
