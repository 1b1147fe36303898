"""The commands of `muster`, in the groups of `muster --help-all`.

The manual page and the reference in the manual have the same groups. This module imports nothing,
because every command loads it.
"""

GROUPS = {
    "Set up": {
        "hosts": ("hosts.hosts", "set up, reboot, upgrade or replace hosts over SSH"),
        "init": ("node.init", "create a cluster, with this host as its first member"),
        "join": ("node.join", "add this host to a cluster, or reconnect it to its peers"),
        "dev": ("node.dev", "run a local test cluster, and kill or revive its hosts"),
        "config": ("node.config", "validate, show, change or reload the configuration"),
        "keys": ("node.keys", "generate, list or rotate the cluster secret"),
        "completion": (
            "control.completion",
            "print a shell completion script for bash, zsh, fish or tcsh",
        ),
        "version": ("node.node", "show the versions of this client and of the daemon"),
    },
    "Run programs": {
        "run": ("scheduler.run", "deploy a service, container, cron job or agent with failover"),
        "apply": ("compose.apply", "deploy or update the programs of a TOML or compose file"),
        "export": ("scheduler.export", "print the declarations of programs, for muster apply"),
        "ps": ("scheduler.program_status", "list programs with their status and hosts"),
        "where": ("scheduler.program_status", "show which hosts run a program"),
        "logs": ("scheduler.logs", "show or follow a program's logs from all hosts"),
        "exec": ("scheduler.exec", "run a command or a shell in a container or program"),
        "start": ("scheduler.lifecycle", "start stopped programs, or run a job now"),
        "stop": ("scheduler.lifecycle", "stop programs until you start them again"),
        "restart": ("scheduler.lifecycle", "restart programs"),
        "history": ("scheduler.versions", "show the deployment history of a program"),
        "rollback": ("scheduler.versions", "roll a program back to an earlier version"),
        "rm": ("scheduler.lifecycle", "stop programs and remove them from the cluster"),
        "explain": (
            "scheduler.program_status",
            "explain a program's placement, or why it is not running",
        ),
        "move": ("scheduler.hosts", "move a program to another host (manual failover)"),
        "moves": ("scheduler.hosts", "show the history of moves and failovers"),
        "hold": ("scheduler.lifecycle", "pause the schedule of a cron job"),
        "resume": (
            "scheduler.lifecycle",
            "resume a paused schedule, or all programs after a restore",
        ),
        "import-cron": ("scheduler.import_cron", "convert a crontab to a file for muster apply"),
        "import-compose": (
            "compose.import_compose",
            "convert a Docker Compose file to a file for muster apply",
        ),
        "address": (
            "scheduler.run",
            "keep a floating IP (virtual IP) on a host that passes a check",
        ),
        "ingress": ("ingress.ingress", "enable the reverse proxy that serves routes by HTTPS"),
        "routes": ("ingress.routes", "list the routed host names, with backends and certificates"),
        "requests": ("ingress.requests", "search or follow the access logs of all hosts"),
        "postgres": ("postgres.postgres", "run PostgreSQL with a failover that loses no commit"),
        "names": ("scheduler.names", "list the DNS names of programs, for service discovery"),
        "data": ("scheduler.volumes", "show, sync, verify, export or import replicated volumes"),
        "blobs": ("blobs.blobs", "list or verify the copies of artifacts, images and code"),
    },
    "Python agents and queues": {
        "new": ("agents.new", "create a Python agent and its test from a template"),
        "call": ("agents.agents", "call an action (a method) of a Python agent"),
        "state": ("backups.state", "inspect or reset the saved state of an agent"),
        "queue": ("agents.queue", "inspect a job queue, and retry failed jobs"),
    },
    "Coordinate": {
        "kv": ("store.kv", "read and write the strongly consistent key-value store"),
        "shared": (
            "shared.shared",
            "read and write eventually consistent data, even without quorum",
        ),
        "lock": ("store.locks", "run a command while holding a distributed lock"),
        "elect": ("store.locks", "run a command on the winner of a leader election"),
        "locks": ("store.locks", "list locks with their holders and waiters"),
        "vote": ("store.vote", "ask all hosts to approve or veto an action, such as a reboot"),
        "signals": ("signals.signals", "publish signals, or subscribe to them"),
    },
    "Monitor and troubleshoot": {
        "status": ("health.status", "show the cluster's health, its problems and how to fix them"),
        "doctor": ("node.doctor", "diagnose this host and its network, and suggest fixes"),
        "top": ("health.top", "monitor the cluster live in the terminal"),
        "page": ("health.page", "show the URL of the status page (web dashboard)"),
        "alerts": ("health.alerts", "list, silence or test alerts"),
        "events": ("health.events", "show the cluster's event log"),
        "monitor": ("health.events", "follow the daemon's log, at any log level"),
        "performance": (
            "scheduler.performance",
            "show latencies and bottlenecks, with tuning advice",
        ),
        "debug": ("health.debug", "collect a support bundle for a bug report"),
    },
    "Manage hosts": {
        "members": (
            "membership.members",
            "list the hosts (nodes) of the cluster with their status",
        ),
        "info": ("membership.members", "show the details of one host"),
        "rebalance": ("scheduler.hosts", "move programs to hosts with less load"),
        "drain": ("scheduler.hosts", "move all programs off a host for maintenance"),
        "undrain": ("scheduler.hosts", "end maintenance, so that a host accepts programs again"),
        "failover": ("scheduler.failover", "pause failover for network work, or list the leases"),
        "fence": (
            "scheduler.hosts",
            "show fencing (STONITH), or confirm that a host is powered off",
        ),
        "safe-to-stop": ("node.node", "check whether it is safe to stop or reboot this host"),
        "upgrade": ("node.node", "show each host's release, or finish a rolling upgrade"),
        "leave": ("membership.members", "remove this host from the cluster, and stop its daemon"),
        "forget": ("membership.members", "remove a dead host from the cluster"),
    },
    "Control access": {
        "access": ("access.grants", "grant, revoke or list the roles of users and groups"),
        "token": ("access.grants", "create, list or revoke API tokens"),
        "login": ("access.login", "log in to a remote cluster over SSH or with a token"),
        "logout": ("access.login", "log out of the remote cluster by deleting the stored login"),
        "relay": ("access.login", "forward stdin and stdout to the daemon (used by ssh://)"),
        "whoami": ("access.grants", "show your identity and permissions"),
    },
    "Back up and restore": {
        "backup": (
            "backups.backup",
            "back up the store, shared data and volumes, or verify a backup",
        ),
        "restore": ("node.restore", "restore a cluster from a backup (disaster recovery)"),
    },
    "Inspect and repair the cluster": {
        "partition": (
            "store.partition",
            "diagnose a network partition (split brain) or a lost quorum",
        ),
        "topology": ("membership.network", "show the connectivity and latency between hosts"),
        "discovery": (
            "membership.network",
            "show the sources of peer discovery and what they found",
        ),
        "raft": ("store.raft", "show the Raft leader and voters, change them or recover quorum"),
        "store": ("store.store", "back up, restore or verify the store, or set its limit"),
        "bootstrap": ("store.raft", "reset a cluster creation that is stuck"),
        "components": ("node.node", "list the daemon's internal components (old name: agents)"),
    },
    "Simulate": {
        "simulate": (
            "simulator.simulate",
            "simulate a cluster with fault injection, in one process",
        ),
        "experiment": (
            "simulator.experiment",
            "run many simulations, and compare their results in a table",
        ),
        "replay": ("simulator.replay", "replay a node's recorded decisions (offline)"),
        "check-history": (
            "simulator.check_history",
            "check whether a recorded history is linearizable (offline)",
        ),
    },
}
"""Each command's module and summary, by the title of its group. The module is named by its package
and its file: `store.kv` is `store/commands/kv.py`, and `simulator.replay` is
`muster_simulator/commands/replay.py`. There, the `Command` has the command's name in capitals:
`KV`, or `SAFE_TO_STOP` for `safe-to-stop`."""

COMMANDS = {word: row for group in GROUPS.values() for word, row in group.items()}

EVERYDAY = (
    *("hosts", "init", "join", "dev"),
    *("run", "apply", "ps", "logs", "start", "stop", "rollback", "rm"),
    *("status", "doctor", "events"),
    *("members", "drain", "undrain"),
)
"""The commands that `muster --help` lists. It must fit a terminal of 40 lines and 80 columns."""

ON_HOST_ONLY = {
    "init": (),
    "join": (),
    "leave": (),
    "safe-to-stop": (),
    "bootstrap": (),
    "restore": (),
    "doctor": (),
    "debug": (),
    "page": (),
    "config": ("set", "reload"),
    "keys": ("list", "add", "use", "remove"),
    "store": ("restore",),
}
"""Commands that need the files of a host, or mean the host that they run on. They refuse a remote
address. Each has the verbs for which this holds; none means all."""

LINUX_ONLY = ("init", "join", "dev", "restore", "doctor", "debug", *GROUPS["Simulate"])
"""Commands that start or examine nodes on this machine, also simulated ones."""

OLD_NAMES = {"agents": "components"}
"""Old names of commands that still work, each with its usual name."""
ALIASES = {"list": "ps", "ls": "ps", "inspect": "explain", "remove": "rm", "delete": "rm"}
"""Words of other tools that mean a command."""

EXAMPLES = """
muster dev --demo           # watch a failover on this machine
muster run --name web -- python3 -m http.server -b 127.0.0.1 -d /usr/share/doc
muster status               # check whether the cluster is healthy
muster events --since 1d    # see what happened in the last 24 hours
"""
