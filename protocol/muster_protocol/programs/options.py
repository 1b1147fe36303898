"""The options of a program, one row for each.

The rows give the parser and the help of `muster run`, the keys of `muster apply` and `muster
export`, the lines of a diff, the version gate, and the arguments of Podman. They do not say what a
limited `deploy` may change: `releases` lists that, so that a new option is refused by default.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, Literal

import msgspec

from muster_protocol.base import features as f
from muster_protocol.programs import records
from muster_protocol.programs.records import Program, Task

DEFAULTS: Final[Mapping[str, records.Record]] = {
    "program": Program(task=Task()),
    "task": Task(),
    "container": records.Container(image=""),
    "health": records.Health(),
    "data": records.DataRules(),
    "agent": records.AgentCode(module=""),
    "deps": records.Dependencies(),
}
"""The parts of a declaration, as they are without any option."""


class Option(msgspec.Struct, frozen=True):
    """An option of `muster run`, a key of `muster apply`, and the field that they set."""

    key: str
    path: str
    """Where it is stored, as PART.FIELD. Empty if it has no field of its own."""
    kind: str = "text"
    """How its value is read and written. The command line defines these in `option_values`."""
    metavar: str | None = None
    help: str = ""
    choices: tuple[str, ...] | None = None
    """For a switch, these are the words for false and true."""
    short: str = ""
    old_key: str = ""
    scope: Literal["program", "member", "both"] = "program"
    """Whether users set it for a whole program, or for one member of a group."""
    needs: f.Feature | None = None
    """An older release, which lacks this feature, would drop the field."""
    podman: str = ""
    """The option of `podman run` that gets the stored value."""
    takes_float: bool = False
    """A file may set it to a number such as 0.5, without quotes."""
    late: Literal["", "refused", "passed"] = ""
    """Overrides `is_passed_late`."""

    @property
    def part(self) -> str:
        return self.path.partition(".")[0]

    @property
    def field(self) -> str:
        return self.path.partition(".")[2]

    @property
    def dest(self) -> str:
        """Its attribute in a parser's result."""
        return self.key.replace("-", "_")

    @property
    def is_passed_late(self) -> bool:
        """Whether a command gets this option if it follows the command, even without `--`. Releases
        that lacked `--file` accepted `muster run --name web serve --file x`."""
        was_always_refused = self.needs in (None, f.GROUPS, f.SCHEDULING)
        return self.late == "passed" if self.late else not was_always_refused

    def is_set_in(self, program: Program) -> bool:
        """Whether the program or one of its members has another value than the default."""
        if self.value_in(program) is not None:
            return True
        members = program.task.members
        return bool(members) and any(self.is_set_in(Program(task=each)) for each in members)

    def value_in(self, program: Program) -> Any:
        """The stored value, or None if it is the default."""
        if not self.path:
            return None
        part, _, field = self.path.partition(".")
        owner = program if part in ("task", "data") else program.task
        value = getattr(program if part == "program" else getattr(owner, part), field, None)
        return None if value == getattr(DEFAULTS[part], field) else value


SECTIONS: Final[Mapping[str, tuple[Option, ...]]] = {
    "process and environment": (
        Option("unit", "task.unit", "text", "U", scope="both",
               help="run an existing systemd service instead of a command"),
        Option("user", "task.user", "text", "U", short="-u", scope="both", podman="--user",
               help="run the command as this user"),
        Option("directory", "task.directory", "text", "DIR", short="-w", scope="both",
               podman="--workdir", help="working directory (default: the user's home)"),
        Option("env", "task.environment", "pairs", "K=V", short="-e", scope="both",
               help="set an environment variable"),
        Option("env-file", "", "texts", "FILE", scope="both", late="passed",
               help="read environment variables from a local file; --env overrides them"),
        Option("file", "task.files", "texts", "FILE[:PATH]", scope="both", needs=f.STACKS,
               help="deploy a local configuration file or directory, to PATH in a container or "
               "under $MUSTER_FILES"),
        Option("artifact", "task.artifacts", "pairs", "NAME=PATH", scope="both", needs=f.BLOBS,
               help="upload a large file or directory, such as model weights, and provide it "
               "read-only as $MUSTER_ARTIFACT_NAME and muster.artifact(NAME)"),
        Option("secret", "task.secrets", "texts", "NAME[=FILE]", scope="both",
               help="read a secret from FILE or standard input, and provide it as "
               "$MUSTER_SECRETS/NAME"),
        Option("may", "task.may", "texts", "ROLE:PATTERN", needs=f.ACCESS,
               help="give the program a token with only these permissions, such as use:'cart*'"),
        Option("stop-after", "task.stop_within_s", "time", "T", scope="both", takes_float=True,
               help="stop timeout between SIGTERM and SIGKILL, in which an agent may finish its "
               "running actions (default: 5s, or 90s for a unit)"),
        Option("kill-mode", "task.stops_its_children", "switch", choices=("control-group", "mixed"),
               scope="both", needs=f.KILL_MODE,
               help="send SIGTERM to all processes of a command (default), or only to the main "
               "one, as Celery needs; all get the SIGKILL"),
    ),
    "resource limits": (
        Option("memory", "task.memory_bytes_max", "size", "SIZE", short="-m", scope="both",
               podman="--memory", takes_float=True,
               help="memory limit, such as 200M"),
        Option("cpus", "task.cpus_max", "number", "N", scope="both", takes_float=True,
               help="CPU limit in cores, such as 0.5"),
        Option("gpus", "task.needs", "gpus", "N", needs=f.MODELS,
               help="reserve N GPUs for each instance, and list them in $CUDA_VISIBLE_DEVICES"),
        Option("quota", "program.quota_bytes", "size", "SIZE", needs=f.QUOTAS,
               help="limit the saved states and entries of an agent's program, such as 100M"),
    ),
    "placement and failover": (
        Option("replicas", "program.replicas", "instances", "N", scope="both", takes_float=True,
               help="run N instances, each on a different host"),
        Option("everywhere", "program.everywhere", "flag", help="run one instance on every host"),
        Option("on", "program.on", "nodes", "NODE,...", help="run only on these hosts"),
        Option("prefer", "program.prefer", "nodes", "NODE,...",
               help="prefer these hosts, in this order"),
        Option("label", "program.labels", "pairs", "K=V", short="-l",
               help="run only on hosts with this label"),
        Option("needs-mount", "task.mounts", "texts", "PATH",
               help="run only on hosts where PATH is mounted"),
        Option("where", "task.where", "shell", "COMMAND",
               help="for an --address without a program: choose a host where this command "
               "succeeds"),
        Option("balance", "program.balance", "flag",
               help="allow rebalancing to move the program to a host with less load"),
        Option("fence", "program.fence", "flag", needs=f.SCHEDULING,
               help="power off an unresponsive host before the failover (STONITH); needs "
               "[fencing]"),
        Option("when-alone", "task.may_overlap", "switch", choices=("stop", "keep"),
               help="if the host is cut off from the cluster, stop the program (default), or keep "
               "it running at the risk that it runs twice (split brain)"),
    ),
    "networking": (
        Option("port", "program.ports", "ports", "NAME=PORT", scope="both", needs=f.SCHEDULING,
               help="announce a port, such as http=8080; a container publishes "
               "[ADDRESS:]HOST[:INSIDE][/udp], such as http=8080:80, dns=127.0.0.1:53/udp or "
               "rtp=9000-9099/udp"),
        Option("route", "program.routes", "routes", "NAME[/PATH]:PORT", scope="both",
               needs=f.ROUTES,
               help="publish this HTTP port by HTTPS under a host name, such as "
               "shop.example.org:8000, shop.example.org/api:8000 or '*.example.org:8000'; needs "
               "muster ingress enable"),
        Option("redirect", "program.redirects", "redirects", "NAME=TARGET", scope="both",
               needs=f.ROUTE_RULES,
               help="redirect a host name, with path and query, as in www.example.org=example.org"),
        Option("allow-from", "program.allow_from", "allowed", "NAME[/PATH]=NET,...", scope="both",
               needs=f.ROUTE_RULES,
               help="admit only these networks to a routed name or path, as in "
               "example.org/admin=192.0.2.0/24"),
        Option("address", "task.address", "text", "A/P",
               help="floating IP (virtual IP) that follows the program, such as 192.0.2.100/24"),
    ),
    "replicated volume (not a backup)": (
        Option("data", "task.data", "texts", "DIR", needs=f.GROUPS,
               help="replicate this directory, so that it fails over with the program; repeat for "
               "more directories ($MUSTER_DATA, $MUSTER_DATA_2 ...)"),
        Option("data-every", "data.every_s", "time", "T",
               help="replication interval (default: 30s, or 2s with btrfs)"),
        Option("data-engine", "task.data_engine", choices=("files", "btrfs"), needs=f.BTRFS,
               help="files scans the directory for changes (default); btrfs keeps it in an image, "
               "and suits any number of files"),
        Option("data-size", "data.size_bytes", "size", "SIZE", needs=f.BTRFS, takes_float=True,
               help="size of the btrfs image, which each host with a replica preallocates; it can "
               "grow while the program runs"),
        Option("data-keep", "data.keep", "retention", "N", needs=f.BTRFS,
               help="with btrfs, retain this many hourly and daily snapshots, such as 24h,7d"),
        Option("data-treelog", "data.treelog", "flag", needs=f.BTRFS,
               help="with btrfs, make fsync faster, for a database; after a power cut, a file that "
               "was just moved to another directory may have both names"),
        Option("data-nocow", "data.nocow", "flag", needs=f.BTRFS,
               help="with btrfs, overwrite files in place and without checksums (nodatacow); this "
               "cannot be changed later"),
        Option("data-replicas", "data.copies", "count", "N", old_key="data-copies",
               help="number of replicas on other hosts (default: 1); with 0, the volume stays on "
               "its host"),
        Option("max-loss", "data.max_loss_s", "time_or_zero", "T",
               help="maximum data loss (RPO): fail over only to a replica that is at most this "
               "far behind (default: 5m); 0 disables automatic failover"),
        Option("data-from", "data.use", "text", "NODE",
               help="take the initial data from this host, and set other hosts' directories aside"),
    ),
    "health checks and rollouts": (
        Option("health", "task.health", "health", "CHECK", scope="both",
               help="restart the program if this health check keeps failing: http://..., "
               """HOST:PORT, a shell 'COMMAND', '["COMMAND", "ARG"]' without a shell, or """
               "image for the image's own HEALTHCHECK"),
        Option("health-interval", "health.every_s", "time", "T", scope="both",
               help="time between checks (default: 10s)"),
        Option("health-timeout", "health.within_s", "time", "T", scope="both",
               help="timeout of each check (default: 5s)"),
        Option("health-failures", "health.failures", "count", "N", scope="both",
               help="restart after N failed checks in a row (default: 3)"),
        Option("health-start-period", "health.start_period_s", "time_or_zero", "T", scope="both",
               needs=f.STACKS,
               help="startup grace period, in which failed checks are ignored until one succeeds "
               "(default: 1m, or --healthy-within if that is longer)"),
        Option("start-first", "container.starts_first", "flag", scope="both", needs=f.START_FIRST,
               help="start a container's new version beside the old one, and switch the traffic "
               "once it is healthy; both versions have to be able to share their data"),
        Option("healthy-within", "program.healthy_within_s", "time", "T", needs=f.ROLLOUTS,
               help="rollout deadline: a new version fails if an instance is not healthy by then "
               "(default: 5m)"),
        Option("on-failure", "program.on_failure", "text", choices=("pause", "rollback"),
               needs=f.ROLLOUTS,
               help="if a new version fails, pause the rollout or roll back to the last good "
               "version (default: on_failure in [cluster])"),
    ),
    "cron jobs and one-off jobs": (
        Option("cron", "program.cron", "text", "EXPR", scope="both",
               help="run on a cron schedule, such as '0 3 * * *'"),
        Option("zone", "program.zone", "text", "Z", scope="both",
               help="time zone of the schedule (default: this machine's)"),
        Option("once", "task.once", "flag", scope="both", help="run a one-off job to completion"),
        Option("at-boot", "program.at_boot", "flag", needs=f.SCHEDULING,
               help="run the job once on each host after each boot"),
        Option("retry", "program.retry", "flag", scope="both",
               help="retry the job if its host dies during the run"),
        Option("time-limit", "task.limit_s", "time", "T", scope="both", needs=f.GROUPS,
               help="job timeout: stop a run after this time, such as 2h"),
        Option("like-cron", "task.like_cron", "flag", needs=f.LIKE_CRON, late="refused",
               help="use cron's PATH and SHELL, and wait for the job's background processes"),
        Option("random-delay", "program.delay_s", "time", "T", scope="both", needs=f.SCHEDULING,
               help="delay each run by a random time up to T (jitter)"),
        Option("if-running", "program.waits", "switch", choices=("skip", "wait"), scope="both",
               needs=f.SCHEDULING,
               help="if runs would overlap, skip the new run (default), or wait for the previous "
               "one"),
    ),
    "alerts": (
        Option("email-to", "program.email_to", "emails", "ADDRESS", needs=f.SCHEDULING,
               help="e-mail failures and moves to this address instead of email_to in [alerts]; "
               "the mail server is smtp in [alerts], by default the leader's host"),
        Option("target", "program.targets", "texts", "TARGET", needs=f.MODELS,
               help="service level objective (SLO) for an agent's calls, such as '99% in 100ms' "
               "or '1% errors'; a missed target is reported as a problem"),
    ),
    "containers (Podman)": (
        Option("image", "container.image", "text", "IMAGE", scope="both", needs=f.GROUPS,
               help="run this container image; an optional COMMAND runs inside it"),
        Option("push", "", "flag", scope="both", late="passed",
               help="upload the image from this machine's Podman or Docker, without a registry"),
        Option("secret-env", "container.secret_env", "pairs", "K=SECRET", scope="both",
               needs=f.PUSHED_IMAGES, help="set a variable to the content of a --secret"),
        Option("volume", "container.volumes", "texts", "V", scope="both", podman="--volume",
               help="mount, such as /srv/shop:/data; --volume alone replicates nothing, so add "
               "--data for files that must fail over"),
        Option("network", "container.network", "text", "N", scope="both", podman="--network",
               help="container network, such as host"),
        Option("entrypoint", "container.entrypoint", "entrypoint", "WORDS", scope="both",
               needs=f.STACKS,
               help="override the image's entrypoint and command, such as '/bin/sh -c'; '[]' for "
               "none"),
        Option("hostname", "container.hostname", "text", "NAME", scope="both", needs=f.STACKS,
               podman="--hostname", help="hostname inside the container"),
        Option("init", "container.init", "flag", scope="both", needs=f.STACKS, podman="--init",
               help="run an init as PID 1, which forwards signals and reaps zombies"),
        Option("stop-signal", "container.stop_signal", "text", "SIGNAL", scope="both",
               needs=f.STACKS, help="stop signal, such as SIGINT (default: the image's)"),
        Option("shm-size", "container.shm_bytes", "size", "SIZE", scope="both", needs=f.STACKS,
               podman="--shm-size", help="size of /dev/shm, such as 256M"),
        Option("tmpfs", "container.tmpfs", "texts", "PATH", scope="both", needs=f.STACKS,
               podman="--tmpfs", help="mount a tmpfs, such as /tmp or /tmp:size=64m"),
        Option("read-only", "container.read_only", "flag", scope="both", needs=f.STACKS,
               podman="--read-only", help="make the root file system read-only"),
        Option("cap-add", "container.cap_add", "texts", "CAP", scope="both", needs=f.STACKS,
               podman="--cap-add",
               help="add a capability, such as NET_ADMIN, if the host allows it"),
        Option("cap-drop", "container.cap_drop", "texts", "CAP", scope="both", needs=f.STACKS,
               podman="--cap-drop", help="drop a capability, or ALL"),
        Option("security-opt", "container.security_options", "texts", "OPTION", scope="both",
               needs=f.STACKS, podman="--security-opt",
               help="security option, such as no-new-privileges"),
        Option("pids-limit", "container.pids_max", "positive", "N", scope="both", needs=f.STACKS,
               podman="--pids-limit", help="maximum number of processes and threads"),
        Option("ulimit", "container.ulimits", "texts", "LIMIT", scope="both", needs=f.STACKS,
               podman="--ulimit", help="set a ulimit, such as nofile=1024:2048"),
    ),
    "Python agents, dependencies and process pools": (
        Option("module", "agent.module", "text", "M:CLASS",
               help="run an agent by its module and class name"),
        Option("keyed", "agent.keyed", "flag",
               help="required if an agent class that is installed on the hosts has `keyed = True`"),
        Option("start-within", "task.start_within_s", "time", "T", needs=f.MODELS, late="refused",
               takes_float=True,
               help="startup timeout for importing an agent and loading its resources (default: "
               "10m)"),
        Option("python", "agent.python", "text", "PATH",
               help="Python interpreter for an agent; with --deps, a version such as 3.12"),
        Option("deps", "task.deps", "flag", needs=f.MODELS,
               help="upload an agent, script or --project, and install its dependencies from a "
               "PEP 723 header, uv.lock, pyproject.toml or requirements.txt"),
        Option("project", "deps.project", "text", "DIR", needs=f.MODELS,
               help="with --deps: upload this directory, and run COMMAND in it"),
        Option("pool", "", "text", "DIR", late="passed",
               help="run a process pool for cluster.executor on each host, with this directory or "
               "Python file"),
        Option("processes", "", "positive", "N", late="passed",
               help="pool processes per host (default: one per core)"),
    ),
}  # fmt: skip
"""The options of the command line, under the headings of its help."""

RUN_OPTIONS: Final = tuple(option for section in SECTIONS.values() for option in section)

TABLE_OPTIONS: Final = (
    Option("name", "task.name", scope="member", needs=f.STACKS),
    Option("command", "task.command", "words", scope="both"),
    *RUN_OPTIONS,
    Option("alias", "container.aliases", "texts", scope="member", needs=f.STACKS),
    Option("restart", "task.restarts_alone", "switch", scope="member", needs=f.STACKS,
           choices=("group", "alone", "on-failure", "no")),
    Option("migration", "task.is_migration", "flag", scope="member", needs=f.MIGRATIONS),
    Option("await-health", "task.awaits_health", "flag", scope="member", needs=f.STACKS),
    Option("internal", "container.is_internal", "flag", scope="member", needs=f.MEMBER_RULES),
    Option("permissions", "container.permissions", "pairs", scope="member", needs=f.MEMBER_RULES),
    Option("restart-with", "task.restarts_with", "texts", scope="member", needs=f.MEMBER_RULES),
    Option("trusted-proxy", "program.trusted_proxies", "networks", needs=f.ROUTE_RULES),
    Option("tcp-balancer", "program.tcp_balancers", "networks", needs=f.ROUTE_RULES),
    Option("second-address", "task.second_address", needs=f.DUAL_STACK),
    # `muster export` writes these, so that its output needs no other file and starts nothing.
    Option("inline-file", "", "files", scope="both"),
    Option("stored-code", "", "digest"),
    Option("stored-deps", "", "digest"),
    Option("stored-artifact", "", "artifacts", scope="both"),
    Option("stored-image", "", "pairs", scope="both"),
    Option("stopped", "", "flag"),
)  # fmt: skip
"""The keys of a table in a file."""

ROWS: Final = (
    *TABLE_OPTIONS,
    # These fields follow from other options. The key is their name in messages.
    Option("members", "task.members", needs=f.GROUPS),
    Option("image", "task.container", needs=f.GROUPS),
    Option("push", "container.pushed", needs=f.PUSHED_IMAGES),
    Option("network", "task.has_network", "switch", choices=("", "private"), needs=f.STACKS),
    Option("more data", "task.more_data", "texts", needs=f.VOLUME_MOVES),
    Option("port (published)", "container.publish", "texts"),
    Option("restart", "task.restart", needs=f.MEMBERS),
    Option("health", "health.from_image", needs=f.IMAGE_HEALTH),
    Option("cron", "task.schedule", needs=f.MEMBER_JOBS),
    Option("replicas", "task.replicas", "instances", needs=f.GROUP_REPLICAS),
    Option("class", "agent.kind"),
    Option("code", "agent.digest"),
    Option("deps", "deps.lock"),
    # The daemon sets these fields, so they never count as a user's change.
    *(Option("", f"program.{field}") for field in ("version", "number", "secrets_id", "is_wanted")),
    *(Option("", f"program.{field}") for field in ("declared_wall", "asked_wall")),
    Option("", "program.alike_since", needs=f.SCHEDULING),
    *(Option("", f"program.{field}") for field in ("in_place_since", "member_restarts")),
    *(Option("", f"program.{field}") for field in ("secret_origins", "name_rank", "is_returned")),
    Option("", "task.not_as_root", needs=f.ACCESS),
    Option("", "container.routed"),
    Option("", "task.blobs", needs=f.BLOBS),
)

BY_PATH: Final = {option.path: option for option in ROWS if option.path}


def option_of(field: str) -> str:
    """The name under which users know a field of a program or of one of its parts."""
    keys = (option.key for option in ROWS if option.field == field and option.key)
    return next(keys, field.replace("_", "-"))
