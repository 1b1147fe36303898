"""The commands of `muster`, in the groups of `muster --help`.

The manual page and the reference in the manual have the same groups. This module imports nothing,
because every command loads it.
"""

GROUPS = {
    "Set up": {
        "init": ("node.init", "create a cluster, with this host as its first member"),
        "join": (
            "node.join",
            "add this host to a cluster, or give its daemon addresses of members",
        ),
        "dev": ("node.dev", "run a test cluster on this machine, and kill or revive its hosts"),
        "config": ("node.config", "check and show settings"),
        "keys": ("node.keys", "create, list or replace the cluster secret"),
        "completion": ("control.completion", "print a completion script for your shell"),
        "version": ("node.node", "show the versions of this program and of the daemon"),
    },
    "Run programs": {
        "run": ("scheduler.run", "run a program on one host, and on another one when that dies"),
        "apply": ("scheduler.apply", "run the programs of a file"),
        "ps": ("scheduler.program_status", "list the programs of the cluster"),
        "where": ("scheduler.program_status", "show which hosts run a program"),
        "logs": ("scheduler.program_status", "show what a program wrote, on all hosts"),
        "start": ("scheduler.lifecycle", "start programs that have ended"),
        "stop": ("scheduler.lifecycle", "end programs until they are started again"),
        "restart": ("scheduler.lifecycle", "end programs, and start them again"),
        "history": ("scheduler.versions", "list the last versions of a program"),
        "rollback": ("scheduler.versions", "run an earlier version of a program again"),
        "rm": ("scheduler.lifecycle", "end programs, and forget them"),
        "explain": (
            "scheduler.program_status",
            "show why a program runs where it does, or nowhere",
        ),
        "hold": ("scheduler.lifecycle", "begin no planned runs of a program for a while"),
        "resume": (
            "scheduler.lifecycle",
            "let a held schedule, or a restored cluster's programs, go on",
        ),
        "import-cron": ("scheduler.import_cron", "write a file for apply from a crontab"),
        "import-compose": ("scheduler.import_compose", "write a file for apply from compose.yaml"),
        "address": ("scheduler.run", "keep an address on the host on which a command succeeds"),
        "names": ("scheduler.names", "show the names by which clients find programs in DNS"),
        "data": ("scheduler.volumes", "show volumes and their replicas, or export and import them"),
    },
    "Python agents and queues": {
        "new": ("agents.new", "write a small agent with its test"),
        "call": ("agents.agents", "call an action of an agent"),
        "state": ("agents.agents", "show the saved state of an agent, or begin a new one"),
        "queue": ("agents.queue", "show the jobs of a queue, and retry failed ones"),
    },
    "Coordinate": {
        "kv": ("store.kv", "read and write the strongly consistent store"),
        "shared": ("shared.shared", "read and write data on any host, also during a partition"),
        "lock": ("store.locks", "run a command while nobody else has the same lock"),
        "elect": ("store.locks", "run a command on one of many candidates"),
        "locks": ("store.locks", "show who has which lock, and who waits"),
        "vote": ("store.vote", "ask all hosts whether something may happen, such as a restart"),
        "signals": ("signals.signals", "follow or send signals"),
    },
    "Monitor and troubleshoot": {
        "status": ("health.status", "show whether the cluster is healthy, and what to do if not"),
        "doctor": ("health.doctor", "check this node and its connections, and suggest fixes"),
        "top": ("health.top", "watch the hosts of the cluster, live"),
        "page": ("health.page", "show the address of the status page for a browser"),
        "alerts": (
            "health.alerts",
            "show current problems and who was notified, or silence them",
        ),
        "events": ("health.events", "show what happened to the cluster, and why"),
        "monitor": ("health.events", "follow the daemon's log, at any level"),
        "performance": (
            "scheduler.performance",
            "show how fast the cluster is, and what would make it faster",
        ),
        "debug": ("health.debug", "collect everything for a bug report in one file"),
    },
    "Manage hosts": {
        "members": ("membership.members", "list the members of the cluster"),
        "info": ("membership.members", "show details of one member"),
        "move": ("scheduler.hosts", "move a program to another host"),
        "moves": ("scheduler.hosts", "show how programs and agents moved between hosts"),
        "rebalance": ("scheduler.hosts", "move programs to hosts with less load"),
        "drain": ("scheduler.hosts", "move all programs away from a host"),
        "undrain": ("scheduler.hosts", "let a host take programs again"),
        "fence": (
            "scheduler.hosts",
            "show the fencing of unresponsive hosts, or confirm that one is off",
        ),
        "safe-to-stop": (
            "node.node",
            "check whether the cluster can do without this node for a while",
        ),
        "upgrade": ("node.node", "list the members' releases, or finish an upgrade"),
        "leave": ("membership.members", "leave the cluster for good, and stop the daemon"),
        "forget": ("membership.members", "remove a failed member from the list"),
    },
    "Control access": {
        "access": ("access.grants", "give users and groups a role, or list all grants"),
        "token": ("access.grants", "create, list or revoke tokens, such as for CI"),
        "login": ("access.login", "use a cluster from this machine, through ssh or with a token"),
        "logout": ("access.login", "delete the stored login"),
        "relay": ("access.login", "connect standard input and output to the daemon, for ssh://"),
        "whoami": ("access.grants", "show who you are to the cluster, and what you may do"),
    },
    "Back up and restore": {
        "backup": (
            "backups.backup",
            "save the store, the shared data and all volumes, or check that",
        ),
        "restore": ("node.restore", "bring a backup to new hosts, up to running programs"),
    },
    "Inspect and repair the cluster": {
        "partition": ("store.partition", "show whether this side of a network partition may write"),
        "topology": ("membership.network", "show which members reach each other, and how fast"),
        "discovery": (
            "membership.network",
            "show the sources of peer addresses, and their results",
        ),
        "raft": ("store.raft", "show the state of Raft, or change the voters"),
        "store": ("store.store", "back up, restore or check the store alone"),
        "bootstrap": ("store.raft", "withdraw from the creation of a cluster that cannot complete"),
        "components": ("node.node", "list the daemon's own components (old name: agents)"),
    },
    "Simulate": {
        "simulate": ("simulator.simulate", "simulate a cluster under faults, in one process"),
        "experiment": (
            "simulator.experiment",
            "run many simulations and show the results in a table",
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
    "config": ("reload",),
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
muster dev --demo                # watch a failover on this machine
muster status                    # is the cluster healthy, and what should I do?
muster doctor                    # find problems and their fixes, with or without a daemon
muster run --name web -- python3 -m http.server 8000 --bind 127.0.0.1 --directory /usr/share/doc
muster events --since 1d
"""
