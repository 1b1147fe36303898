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

OLD_KEYS: Final = {"data-copies": "data-replicas"}
"""Old names of options that still work, each with its usual name."""

MEMBER_ONLY: Final = ("name", "alias", "restart", "await-health")

Option = tuple[str, str, Callable[[str], Any], Any, str]
"""Its names, its value's name and type, the default, and the help. It may be given several times if
the default is a list, and has no value if the type is `bool`."""

CONTAINER_OPTIONS: Final[tuple[Option, ...]] = (
    ("--volume", "V", str, [],
     ("mount, such as /srv/shop:/data; --volume alone replicates nothing, so add --data for "
      "files that must fail over")),
    ("--network", "N", str, "", "container network, such as host"),
    ("--entrypoint", "WORDS", entrypoint, None,
     "override the image's entrypoint and command, such as '/bin/sh -c'; '[]' for none"),
    ("--hostname", "NAME", str, "", "hostname inside the container"),
    ("--init", "", bool, False, "run an init as PID 1, which forwards signals and reaps zombies"),
    ("--stop-signal", "SIGNAL", str, "", "stop signal, such as SIGINT (default: the image's)"),
    ("--shm-size", "SIZE", size, 0, "size of /dev/shm, such as 256M"),
    ("--tmpfs", "PATH", str, [], "mount a tmpfs, such as /tmp or /tmp:size=64m"),
    ("--read-only", "", bool, False, "make the root file system read-only"),
    ("--cap-add", "CAP", str, [], "add a capability, such as NET_ADMIN, if the host allows it"),
    ("--cap-drop", "CAP", str, [], "drop a capability, or ALL"),
    ("--security-opt", "OPTION", str, [], "security option, such as no-new-privileges"),
    ("--pids-limit", "N", positive, 0, "maximum number of processes and threads"),
    ("--ulimit", "LIMIT", str, [], "set a ulimit, such as nofile=1024:2048"),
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
    _add_process(parser)
    _add_placement(parser)
    _add_ports_and_volume(parser)
    _add_health(parser)
    _add_jobs(parser)
    _add_alerts(parser)
    _add_container(parser)
    _add_python(parser)
    parser.add_argument(
        "command",
        nargs="...",
        metavar="COMMAND",
        help="the command with its arguments, which runs without a shell; or, without --, the "
        "file or directory of a Python agent",
    )


def add_member_options(parser: Parser) -> None:
    """Add `MEMBER_ONLY`. Only a file declares groups, so no help shows them."""
    parser.add_argument("--name", default="")
    parser.add_argument("--alias", action="append", default=[])
    parser.add_argument("--restart", choices=("group", "alone"), default="")
    parser.add_argument("--await-health", action="store_true", default=True)


def _add_process(parser: Parser) -> None:
    _add(parser, "process and environment", (
        ("--unit", "U", str, "", "run an existing systemd service instead of a command"),
        ("-u --user", "U", str, "", "run the command as this user"),
        ("-w --directory", "DIR", str, "", "working directory (default: the user's home)"),
        ("-e --env", "K=V", pair, [], "set an environment variable"),
        ("--env-file", "FILE", str, [],
         "read environment variables from a local file; --env overrides them"),
        ("--file", "FILE[:PATH]", str, [],
         ("deploy a local configuration file or directory, to PATH in a container or under "
          "$MUSTER_FILES")),
        ("--secret", "NAME[=FILE]", str, [],
         "read a secret from FILE or standard input, and provide it as $MUSTER_SECRETS/NAME"),
        ("--may", "ROLE:PATTERN", str, [],
         "give the program a token with only these permissions, such as use:'cart*'"),
        ("--stop-after", "T", seconds, None,
         ("stop timeout between SIGTERM and SIGKILL, in which an agent may finish its running "
          "actions (default: 5s, or 90s for a unit)")),
    ))  # fmt: skip
    _add(parser, "resource limits", (
        ("-m --memory", "SIZE", size, 0, "memory limit, such as 200M"),
        ("--cpus", "N", number, 0.0, "CPU limit in cores, such as 0.5"),
        ("--gpus", "N", positive, 0,
         "reserve N GPUs for each instance, and list them in $CUDA_VISIBLE_DEVICES"),
    ))  # fmt: skip


def _add_placement(parser: Parser) -> None:
    group = _add(parser, "placement and failover", (
        ("--replicas", "N", instance_count, None, "run N instances, each on a different host"),
        ("--everywhere", "", bool, False, "run one instance on every host"),
        ("--on", "NODE,...", names, [], "run only on these hosts"),
        ("--prefer", "NODE,...", names, [], "prefer these hosts, in this order"),
        ("-l --label", "K=V", pair, [], "run only on hosts with this label"),
        ("--needs-mount", "PATH", str, [], "run only on hosts where PATH is mounted"),
        ("--where", "COMMAND", str, "",
         "for an --address without a program: choose a host where this command succeeds"),
        ("--balance", "", bool, False,
         "allow rebalancing to move the program to a host with less load"),
        ("--fence", "", bool, False,
         "power off an unresponsive host before the failover (STONITH); needs [fencing]"),
    ))  # fmt: skip
    group.add_argument(
        "--when-alone",
        choices=("stop", "keep"),
        default="stop",
        help="if the host is cut off from the cluster, stop the program (default), or keep it "
        "running at the risk that it runs twice (split brain)",
    )


def _add_ports_and_volume(parser: Parser) -> None:
    _add(parser, "networking", (
        ("--port", "NAME=PORT", port, [],
         ("announce a port, such as http=8080; a container publishes "
          "[ADDRESS:]HOST[:INSIDE][/udp], such as http=8080:80, dns=127.0.0.1:53/udp or "
          "rtp=9000-9099/udp")),
        ("--address", "A/P", str, "",
         "floating IP (virtual IP) that follows the program, such as 192.0.2.100/24"),
    ))  # fmt: skip
    _add(parser, "replicated volume (not a backup)", (
        ("--data", "DIR", str, [],
         ("replicate this directory, so that it fails over with the program; repeat for more "
          "directories ($MUSTER_DATA, $MUSTER_DATA_2 ...)")),
        ("--data-every", "T", seconds, None, "replication interval (default: 30s)"),
        ("--data-replicas --data-copies", "N", count, None,
         "number of replicas on other hosts (default: 1); with 0, the volume stays on its host"),
        ("--max-loss", "T", time_or_zero, None,
         ("maximum data loss (RPO): fail over only to a replica that is at most this far behind "
          "(default: 5m); 0 disables automatic failover")),
        ("--data-from", "NODE", str, None,
         "take the initial data from this host, and set other hosts' directories aside"),
    ))  # fmt: skip


def _add_health(parser: Parser) -> None:
    group = _add(parser, "health checks and rollouts", (
        ("--health", "CHECK", health, None,
         ("restart the program if this health check keeps failing: http://..., HOST:PORT, a "
          """shell 'COMMAND', or '["COMMAND", "ARG"]' without a shell""")),
        ("--health-interval", "T", seconds, None, "time between checks (default: 10s)"),
        ("--health-timeout", "T", seconds, None, "timeout of each check (default: 5s)"),
        ("--health-failures", "N", count, None,
         "restart after N failed checks in a row (default: 3)"),
        ("--health-start-period", "T", time_or_zero, None,
         ("startup grace period, in which failed checks are ignored until one succeeds (default: "
          "1m, or --healthy-within if that is longer)")),
        ("--healthy-within", "T", seconds, None,
         ("rollout deadline: a new version fails if an instance is not healthy by then (default: "
          "5m)")),
    ))  # fmt: skip
    group.add_argument(
        "--on-failure",
        choices=("pause", "rollback"),
        default="",
        help="if a new version fails, pause the rollout or roll back to the last good version "
        "(default: on_failure in [cluster])",
    )


def _add_jobs(parser: Parser) -> None:
    group = _add(parser, "cron jobs and one-off jobs", (
        ("--cron", "EXPR", str, "", "run on a cron schedule, such as '0 3 * * *'"),
        ("--zone", "Z", str, "", "time zone of the schedule (default: this machine's)"),
        ("--once", "", bool, False, "run a one-off job to completion"),
        ("--at-boot", "", bool, False, "run the job once on each host after each boot"),
        ("--retry", "", bool, False, "retry the job if its host dies during the run"),
        ("--time-limit", "T", seconds, None, "job timeout: stop a run after this time, such as 2h"),
        ("--like-cron", "", bool, False,
         "use cron's PATH and SHELL, and wait for the job's background processes"),
        ("--random-delay", "T", seconds, None, "delay each run by a random time up to T (jitter)"),
    ))  # fmt: skip
    group.add_argument(
        "--if-running",
        choices=("skip", "wait"),
        default="skip",
        help="if runs would overlap, skip the new run (default), or wait for the previous one",
    )


def _add_alerts(parser: Parser) -> None:
    _add(parser, "alerts", (
        ("--email-to", "ADDRESS", mail_address, [],
         ("e-mail failures and moves to this address instead of email_to in [alerts]; the mail "
          "server is smtp in [alerts], by default the leader's host")),
        ("--target", "TARGET", str, [],
         ("service level objective (SLO) for an agent's calls, such as '99%% in 100ms' or '1%% "
          "errors'; a missed target is reported as a problem")),
    ))  # fmt: skip


def _add_container(parser: Parser) -> None:
    _add(parser, "containers (Podman)", (
        ("--image", "IMAGE", str, "",
         "run this container image; an optional COMMAND runs inside it"),
        *CONTAINER_OPTIONS,
    ))  # fmt: skip


def _add_python(parser: Parser) -> None:
    _add(parser, "Python agents, dependencies and process pools", (
        ("--module", "M:CLASS", str, "", "run an agent by its module and class name"),
        ("--keyed", "", bool, False,
         "required if an agent class that is installed on the hosts has `keyed = True`"),
        ("--start-within", "T", seconds, None,
         "startup timeout for importing an agent and loading its resources (default: 10m)"),
        ("--python", "PATH", str, "",
         "Python interpreter for an agent; with --deps, a version such as 3.12"),
        ("--deps", "", bool, False,
         ("upload an agent, script or --project, and install its dependencies from a PEP 723 "
          "header, uv.lock, pyproject.toml or requirements.txt")),
        ("--project", "DIR", str, "", "with --deps: upload this directory, and run COMMAND in it"),
        ("--pool", "DIR", str, "",
         ("run a process pool for cluster.executor on each host, with this directory or Python "
          "file")),
        ("--processes", "N", positive, 0, "pool processes per host (default: one per core)"),
    ))  # fmt: skip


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
