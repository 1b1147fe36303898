"""The features that earlier releases lack, and the versions that each needs.

Code asks a feature, and compares no versions itself. `store.versions` explains how the cluster
version rises, and `programs.requirements` which features a program uses. The table of the upgrade
page is generated from this one.
"""

from __future__ import annotations

import msgspec


class Feature(msgspec.Struct, frozen=True):
    """A row of the table. A version of 0 means that any will do."""

    name: str
    cluster_version: int = 0
    worker_version: int = 0
    peer_version: int = 0
    control_minor: int = 0

    def in_cluster(self, version: int) -> bool:
        """Whether a cluster of this version may store it, and send it to any member."""
        return version >= self.cluster_version

    def in_worker(self, version: int) -> bool:
        """Whether a worker knows it. Workers outlive upgrades, so they may lag the cluster."""
        return version >= self.worker_version

    def in_peer(self, version: int) -> bool:
        """Whether another daemon knows it, which speaks at most this minor version."""
        return version >= self.peer_version

    def in_control(self, minor: int) -> bool:
        """Whether a daemon with this minor version of the control protocol offers it to clients."""
        return minor >= self.control_minor

    def refusal(self, version: int, use: str = "this") -> str:
        """The sentence with which a cluster of this version refuses a use of the feature."""
        return f"{use} needs cluster version {self.cluster_version}, but the cluster uses {version}"


UPGRADES = Feature("`muster upgrade`, and deleting keys by prefix", 1)
TRANSACTIONS = Feature("transactions and leases", 2)

GROUPS = Feature("groups, containers, volumes, `--time-limit`, and keyed agents", 3, 3)
SCHEDULING = Feature("`--fence`, `--port`, `--at-boot`, and held, delayed or waiting schedules", 3)
ENTRIES = Feature("agents' entries", 3)  # an older release would run the agent without them

ACCESS = Feature("roles, tokens and `--may`", 5, 5, control_minor=3)
STACKS = Feature("`--file`, and the options of containers and groups for Compose stacks", 5, 5)
MODELS = Feature("`--deps`, `--gpus`, `--target` and `--start-within`", 5, 5)
VOLUME_MOVES = Feature("several directories in a volume, and moving a stopped program's", 5, 5)
ROLLOUTS = Feature("deployment history and trials", 5)
WITHHELD_ADDRESS = Feature("`--on-failure rollback` with a volume and a floating address", 5, 5)
LIKE_CRON = Feature("`--like-cron`, which workers before 0.4 ignore", 5)
STORED_TRACES = Feature("traces of planned actions and jobs", 5)
RESERVE = Feature("space for the scheduler's records in a full store", 5)

DIGESTS = Feature("pinning images to digests, and `--pull`", 6, 6)
PINNED_IMAGES = Feature("running an image that is pinned", worker_version=6)
PORTS = Feature("published ports in placement", 6)
CLOSED_ADDRESS = Feature("a trial with a volume and ports on a floating address", worker_version=6)
ROUTES = Feature("routes and the ingress", 6, 6)
EXEC = Feature("`muster exec`", 6, 6)
MEMBERS = Feature("replacing single members, and their own secrets, networks and restarts", 6, 6)
IMAGE_HEALTH = Feature("the health check of an image", 6, 6)
BTRFS = Feature("btrfs volumes and their retained snapshots", 6, 6)
BLOBS = Feature("artifacts, large code, and large values in calls and streams", 6, 6)
FAST_FAILOVER = Feature("fast failover, and a longer lease during a restart of the daemon", 6, 6)
ORDER_CHANGES = Feature("sending a worker only the orders that have changed", 6, 6)
SMALL_RESTORES = Feature("`muster restore --only`", 6)  # older daemons start half-restored programs
OWN_GRANTS = Feature("newly started instances keep their `--may` during a rollout", 6)
BULK_SAVES = Feature("more than 63 entries or 128 KiB in one action, and long ranges of entries", 6)
FINE_STEPS = Feature("the finer step of `muster.Number(0.0, 1.0)` in newly started variables", 6)
CAUSES = Feature("codes for the reasons why instances have ended", 6, control_minor=5)

SIDE_MEMBERS = Feature("a side member fails without its group, from the group's next start", 7, 7)
LOCAL_IMAGES = Feature("a rollback to the earlier build of a local image", 7, 7)
MIGRATIONS = Feature("a member with `migration`", 7, 7)
MEMBER_JOBS = Feature("a member with `cron`", 7, 7)
LAST_LINES = Feature("the stored last lines of failures, for `muster logs --failed`", 7)
PUSHED_IMAGES = Feature("`--push`, `muster apply --build` and `--secret-env`", 7, 7)
PAGES = Feature("agents' data on disk, `muster store limit`, and at most a million other keys", 7)
LARGE_JOBS = Feature("a job with more than 60 KiB of data", 7)
DAMAGED_FILES = Feature("damaged files of artifacts are a problem in the status", 7, 7)
ROUTE_RULES = Feature("paths, redirects, allowed networks and trusted proxies", 7)
FRONTS = Feature("`muster ingress enable --everywhere`", 7, 7)
HELD_LISTS = Feature("the ingress and DNS keep their last answers without a leader", 7, 7)
SNAPSHOT_FILES = Feature("`muster data snapshot`, `ls` and `cp`", 7, 7)
POSTGRES = Feature("`muster postgres`", 7, 7)
QUOTAS = Feature("`--quota`, and deployments in a full store", 7)
LIFE_CYCLE = Feature("sizes, expiry, export and migration of agents; removals that resume", 7)
KEEPERS = Feature("keepers, `muster failover pause`, and a time in `cluster.failover`", 7, 7)

KEEPER_STAMPS = Feature("`--max-loss` does not count the time of a power cut", 8)
IMPORTS = Feature("exact reports of lost writes after `muster data import` and `use`", 8)
CLONES = Feature("a clone of a host does not spare the original its fencing", 8, 8)
FORMER_WORKERS = Feature("a recovered cluster remembers old workers when its leader changes", 8)
KEPT_LOCKS = Feature("locks outlast a planned restart of their daemon", 8, control_minor=8)
DUMP_LOADS = Feature("`muster postgres load`", 8)
CHECKED_PLANS = Feature("`muster apply` notices that its plan is stale", control_minor=8)
STABLE_HOSTNAMES = Feature("a container keeps its hostname", 8, 8)
REMOVED_FOLDERS = Feature("a removed Compose project finds its folders again", 8)
GROUP_REPLICAS = Feature("`replicas` for a group, its members, and Compose services", 8, 8)
KEPT_NAMES = Feature("a new program whose DNS name collides with that of another", 8)
JOB_SUCCESSES = Feature("the last success of a job is remembered after a failed run", 8)
AWAITED_MIGRATIONS = Feature("the wait for a migration that a release drops", worker_version=8)
ABANDONED_CLAIMS = Feature("a wait for a lock ends with its HTTP request", control_minor=8)
STAGED_IMPORTS = Feature("an interrupted `muster state import` leaves large agents whole", 8)
STARTING_HOSTS = Feature("commands and trials wait for hosts that are starting", 8)
SERVER_FAULTS = Feature("a database that refuses connections is a problem", 8)
CURRENT_URLS = Feature("the cluster changes database passwords, and keeps their URLs current", 8)
CHECKED_DRAINS = Feature("the leader undoes a drain that leaves a database without commits", 8)
START_FIRST = Feature("`start-first`", 8, 8)
CONVERSIONS = Feature("the leader adds or drops the `--everywhere` of the ingress", 8)
WILDCARDS = Feature("routes and redirects for names such as `*.example.org`", 8)
DUAL_STACK = Feature("an IPv4 and an IPv6 `--address` for the ingress", 8, 8)
EARLY_FAILOVER = Feature("a database fails over as soon as its primary's lease has ended", 8)
URL_PARTS = Feature("the parts of a database's URL as separate secrets", 8)
DURABLE_TURNS = Feature("durable turns, and their request ids", 8, control_minor=8)
STATE_QUERIES = Feature("queries over the states of a keyed class", 8)
DATABASE_PROXIES = Feature("`muster postgres create --proxy`", 8, 8)
ARCHIVES = Feature("`muster postgres archive` and `restore`", 8)
BULK_RESTORES = Feature("`muster restore --only` sends large batches", control_minor=8)
LIVE_IMPORTS = Feature("`muster state import --replace` into a running class", 8)
WHOLE_PURGES = Feature("a removal does not read the last 32 MiB of a class's entries", 8)
SALVAGE = Feature("backups and `muster rm` go on without a damaged page", 8, control_minor=8)
ACCESS_LOG = Feature("`muster ingress enable --access-log`, and `muster requests`", 8, 8)
LOG_SEARCHES = Feature("`muster logs --until` and `--grep`", control_minor=8)
KILL_MODE = Feature("`--kill-mode mixed`", 8, 8)
MEMBER_RULES = Feature("`internal`, `permissions` and `restart-with` of a member", 8, 8)
LINKED_VOLUMES = Feature(
    "a new volume cannot share the directory of a stopped program by a link", 8, 8
)
SITE_FIGURES = Feature("the charts of routes and the figures of databases on the page", 8)

STOP_REQUESTS = Feature("asking the leader whether a node may stop", peer_version=1)
CANCELLED_CALLS = Feature("`CancelCall`", peer_version=3)
SHARED_DATA = Feature("shared data", peer_version=3)
COMMIT_NEWS = Feature("the Raft frame `Awaiting`", peer_version=4)
UNREACHED = Feature("the report of an unreachable leader", peer_version=5)
MESH = Feature("`Purpose.MESH`", peer_version=5)
