"""A defect for each judge, which a test puts into the installed muster."""

from typing import NamedTuple


class Defect(NamedTuple):
    """`right` becomes `wrong` in this module. The `events` show it on a site with only
    this `program`."""

    module: str
    right: str
    wrong: str
    program: str
    events: str

    def plant(self, host):
        """Call this before the daemons start."""
        path = host.run(f"ls /usr/lib/muster/lib/*/site-packages/{self.module}").strip()
        source = host.read(path)
        assert source.count(self.right) == 1, f"{self.module} does not have {self.right!r} once"
        host.write(path, source.replace(self.right, self.wrong))
        host.run(f"rm -r $(dirname {path})/__pycache__ && sync -f /srv")


DEFECTS = {
    # A failover does not announce what it has lost.
    "lost": Defect(
        "muster_protocol/scheduler/hosts.py",
        "if origin is None or not origin.has_loss:",
        "if True:",
        "wiki",
        "power:wiki,power:wiki",  # right after a snapshot, one cut may lose nothing
    ),
    # A worker takes its lease for five times as long as the leader does.
    "twice": Defect(
        "muster_protocol/worker/lease.py",
        "at = granted_at + terms.length_s",
        "at = granted_at + 5 * terms.length_s",
        "wiki",
        "partition:wiki",
    ),
    # The ingress sends requests to an instance that has not passed its health check.
    "wrong": Defect(
        "muster_protocol/scheduler/backends.py",
        "if state is None or not condition_of(program, state).is_up:",
        "if state is None:",
        "front",
        "sick:front",
    ),
    # The status leaves out the problems of programs.
    "status": Defect(
        "muster/health/monitor/problems.py",
        "self._programs = tuple(self._of_overview(without_stale_reports(overview)))",
        "self._programs = ()",
        "wiki",
        "sick:wiki",
    ),
    # A worker ignores its keepers, so programs stop without the daemons.
    "outage": Defect(
        "muster_protocol/worker/lease.py",
        "self._contacts.granted_at(terms.keepers) if terms.keepers else self.renewed_at",
        "self.renewed_at",
        "wiki",
        "daemons",
    ),
}
