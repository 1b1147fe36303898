"""Which slow tests, and which tests on real hosts, belong to which package.

Unit tests lie in the folder of their package. The others reach the product through its commands or
through whole nodes, so their imports do not show what they are about. The table says it for them.
"""

from __future__ import annotations

import fnmatch
import functools
import re
from collections.abc import Sequence
from pathlib import PurePath
from typing import Final, NamedTuple

from testkit.releases import ROOT

SUBJECTS: Final = {
    "access": "access api_guards program_rights release_rights",
    "agents": """agent* asyncio_libraries blob_calls call_outcomes executor opentelemetry pool_data
        queue* resources streams stuck_threads traces values variable* bulk_saves durable_turns*""",
    "api": "api_* http_api remote",
    "backups": "backup lost_pages restore_one_agent restore_one_program whole_backup",
    "base": """addresses firewalls flight_records hostile* mesh no_pickle notify wall_clock
        wireguard""",
    "blobs": "artifacts blob* durable_blobs",
    "client": """bursts call_outcomes cancellation executor forks inner_loop library_page locks
        queues remote web_servers""",
    "compose": "compose",
    "control": "handlers operations seeing",
    "deps": "deps*",
    "docs": "agents_page components_page library_page shared_page operating",
    "examples": "*_example banlist pg_group tutor webshop",
    "health": """alerts capacity_month diagnosis doctor* health operating reporting seeing
        status_page events metrics""",
    "hosts": "packaging",
    "ingress": "ingress ingress_*",
    "joblib": "pool_data",
    "keeper": "keeper*",
    "membership": """addresses dns finding gossip* host_names members membership_* namespaces
        topology""",
    "node": """accidents components_page dev dev_images idle setting_up start_refused
        whole_nodes""",
    "packaging": "packag* release",
    "postgres": "postgres*",
    "programs": "cron deployments jobs programs scrambled_reasons",
    "pydantic_ai": "pydantic_ai*",
    "runtime": "agents agents_page queue_* resources stuck_threads variable*",
    "scheduler": """deployments failover* fencing gpus_swarm groups image_digests jobs keeper*
        maintenance member_updates names placement* ports programs* resolvers rollback_note
        rollouts* spread_* verdicts clones group_rollouts schedules volume_starts
        group_replicas overlap*""",
    "shared": "banlist shared_*",
    "signals": "built_in_signals router_* signal_words",
    "simulator": "*_swarm regressions simulate",
    "store": """acknowledged applying bulk_saves commit_news crash_states divergence durability
        full_* large_writes lease* lock* lost_pages paging raft_* recovery seats splits survivors_*
        votes witness local_reads log_replay regressions""",
    "systemd": "unit",
    "testing": "agents",
    "volumes": """btrfs_image data_freeze group_data grown_image power_cuts program_data
        failed_disks host_faults retained_snapshots volume_*""",
    "worker": "containers exec exec_* image_lookups network_removal programs stack* worker*",
}
"""For each package, patterns for the names of its test files, without `test_` and `.py`. The daemon
and the protocol share the names of their packages. A top-level folder counts as a package, too."""


class OnHosts(NamedTuple):
    """A file of tests on real hosts.

    `minutes`: about how long its short form takes; 0 if it has only a long one. `subjects`: a
    change of these packages runs it. `is_heavy`: it needs both cores.
    """

    minutes: float
    subjects: str = ""
    is_heavy: bool = False

    @property
    def packages(self) -> set[str]:
        return set(self.subjects.split())


ON_HOSTS: Final = {
    "acceptance-alerts": OnHosts(3, "health"),
    "acceptance-api": OnHosts(2.5, "api"),
    "acceptance-bandit": OnHosts(2, "runtime"),
    "acceptance-chat": OnHosts(0.5, "runtime examples"),
    "acceptance-compose": OnHosts(1, "compose"),
    "acceptance-conversations": OnHosts(2, "agents"),
    "acceptance-cuts": OnHosts(3, "volumes"),
    "acceptance-data": OnHosts(2, "volumes"),
    "acceptance-embeddings": OnHosts(0),
    "acceptance-failover": OnHosts(3, "keeper"),
    "acceptance-gpus": OnHosts(1, "worker"),
    "acceptance-group": OnHosts(1.5, "programs"),
    "acceptance-health": OnHosts(3, "health"),
    "acceptance-ingress": OnHosts(2.5, "ingress"),
    "acceptance-install": OnHosts(1.5, "packaging"),
    "acceptance-jobs": OnHosts(1.5, "agents client"),
    "acceptance-map": OnHosts(0.5, "client joblib"),
    "acceptance-noise": OnHosts(2, "health"),
    "acceptance-orders": OnHosts(1, "runtime examples"),
    "acceptance-outages": OnHosts(7, "keeper worker"),
    "acceptance-overload": OnHosts(1, "store"),
    "acceptance-pages": OnHosts(2, "store"),
    "acceptance-postgres": OnHosts(6, "postgres"),
    "acceptance-postgres_archive": OnHosts(6, "postgres"),
    "acceptance-postgres_failover": OnHosts(5),
    "acceptance-postgres_hosts": OnHosts(6),
    "acceptance-postgres_operations": OnHosts(6),
    "acceptance-postgres_proxy": OnHosts(7, "postgres"),
    "acceptance-project": OnHosts(4, "compose"),
    "acceptance-refunds": OnHosts(2.5, "agents runtime pydantic_ai", is_heavy=True),
    "acceptance-releases": OnHosts(10, "programs scheduler", is_heavy=True),
    "acceptance-remote": OnHosts(1.5, "access api client"),
    "acceptance-replicas": OnHosts(3.5, "compose scheduler"),
    "acceptance-rollouts": OnHosts(3, "programs scheduler"),
    "acceptance-runbooks": OnHosts(2.5, "control docs node"),
    "acceptance-shared": OnHosts(1.5, "shared"),
    "acceptance-site": OnHosts(13, is_heavy=True),
    "acceptance-stacks": OnHosts(4, "ingress"),
    "acceptance-start_first": OnHosts(4, "worker"),
    "acceptance-tutorial": OnHosts(3, "docs examples"),
    "acceptance-weights": OnHosts(1.5, "blobs"),
    "kernel-memory": OnHosts(2, is_heavy=True),
    "kernel-volumes": OnHosts(4, is_heavy=True),
    "systemd-ansible": OnHosts(3),
    "systemd-api": OnHosts(2, "api systemd"),
    "systemd-btrfs": OnHosts(1.5, "volumes"),
    "systemd-cluster": OnHosts(2, "membership node"),
    "systemd-data": OnHosts(2),
    "systemd-deps": OnHosts(1.5, "deps"),
    "systemd-digests": OnHosts(2, "scheduler"),
    "systemd-downgrade": OnHosts(2),
    "systemd-failover": OnHosts(2.5),
    "systemd-firewalls": OnHosts(2.5),
    "systemd-hosts_rounds": OnHosts(14, is_heavy=True),
    "systemd-hosts_setup": OnHosts(12, "hosts", is_heavy=True),
    "systemd-hosts_upgrade": OnHosts(0),
    "systemd-images": OnHosts(1.5),
    "systemd-journey": OnHosts(3, "packaging systemd"),
    "systemd-kit": OnHosts(2.5),
    "systemd-lapses": OnHosts(2),
    "systemd-old_backup": OnHosts(2, "backups"),
    "systemd-page": OnHosts(3),
    "systemd-release": OnHosts(4),
    "systemd-restore": OnHosts(2, "backups"),
    "systemd-stack": OnHosts(2.5),
    "systemd-upgrade": OnHosts(8),
    "systemd-worker": OnHosts(3, "systemd worker"),
}
"""FOLDER-NAME stands for tests/FOLDER/test_NAME.py."""


def host_test_of(path: str) -> str:
    """The test on real hosts to which a changed file belongs; "" if there is none."""
    match PurePath(path).parts:
        case ("tests", "hostkit", *_):
            return "systemd-kit"
        case ("tests", folder, name, *_):
            test = f"{folder}-{name.removeprefix('test_').removesuffix('.py')}"
            return test if test in ON_HOSTS else ""
    return ""


def package_of(path: str) -> str:
    """The package that a changed file belongs to; "" if it has no slow tests."""
    match PurePath(path).parts:
        case ("daemon" | "protocol", _, name, *_):
            package = name.removesuffix(".py")
            return package if package in SUBJECTS else "base"
        case (folder, *_) if folder in SUBJECTS:
            return folder
    return ""


@functools.cache
def tested_packages(test_file: str) -> set[str]:
    match PurePath(test_file).parts:
        case ("tests", "unit", "daemon" | "protocol", package, _, *_):
            return {package}
        case ("tests", "unit", "daemon", _):
            return {"runtime", "testing"}
        case ("tests", "unit", "simulator", *_):
            return {"simulator"}
    name = PurePath(test_file).stem.removeprefix("test_")
    return {
        package
        for package, patterns in SUBJECTS.items()
        if any(fnmatch.fnmatch(name, pattern) for pattern in patterns.split())
    }


def users_of(changed: Sequence[str], test_files: Sequence[str]) -> set[str]:
    """The test files that have changed, import a changed module of the tests, or lie beside a
    changed conftest.py."""
    modules = [PurePath(path) for path in changed if fnmatch.fnmatch(path, "tests/*.py")]
    folders = {path.parent for path in modules if path.name == "conftest.py"}
    found = {file for file in test_files if file in changed or PurePath(file).parent in folders}
    if modules:
        names = "|".join(
            rf"{'.'.join(path.parts[1:-1])}(\.| import .*\b){re.escape(path.stem)}"
            for path in modules
        )
        imports = re.compile(rf"^from ({names})\b", flags=re.MULTILINE)
        found |= {file for file in test_files if imports.search((ROOT / file).read_text("utf-8"))}
    return found
