"""Pages that have moved. Help texts, messages, units and alert rules of earlier releases name their
old paths, so the Debian package and the site get a short page at each.

    python packaging/redirects.py build/site     fails if the built site lacks one
"""

from __future__ import annotations

import posixpath
import sys
from pathlib import Path
from typing import Final

DOCS: Final = Path(__file__).resolve().parents[1] / "docs"

MOVED: Final = {
    "access.md": "operating/roles-and-tokens.md",
    "agents.md": "python/write-an-agent.md",
    "batches.md": "python/process-pools.md",
    "benchmarks.md": "trust/benchmarks.md",
    "components.md": "internals/add-a-component.md",
    "consistency.md": "trust/consistency.md",
    "data.md": "programs/volumes.md",
    "dependencies.md": "python/dependencies.md",
    "exit-codes.md": "reference/exit-codes.md",
    "experiments.md": "internals/experiments.md",
    "library.md": "python/client-library.md",
    "locks.md": "python/locks-and-elections.md",
    "metrics.md": "reference/metrics.md",
    "programs.md": "programs/services.md",
    "queues.md": "python/queues.md",
    "quickstart.md": "start/quickstart.md",
    "recovery.md": "operating/recovery.md",
    "remote.md": "operating/remote-access.md",
    "shared.md": "python/shared-data.md",
    "values.md": "python/arguments-and-results.md",
    "votes.md": "python/votes.md",
    "operating/alarms.md": "reference/problems.md",
    "operating/api.md": "operating/api-service.md",
    "operating/doctor.md": "reference/doctor-checks.md",
    "operating/events.md": "reference/events.md",
}
"""The present path of each page, by its old one. Both are below docs/."""

SECTIONS: Final = {
    "operating/alarms.md": (
        "MusterDown", "MusterNotQuorate", "MusterNoLeader", "MusterNotFounded", "MusterTwoLeaders",
        "MusterOneMoreLossStops", "MusterTooFewVoters", "MusterMemberFailed", "MusterDegraded",
        "MusterVotingSuspended", "MusterStatesDiverged", "MusterWitnessCalled",
        "MusterFrequentElections", "MusterFollowerBehind", "MusterAgentDown", "MusterAgentRestarts",
        "MusterSlowDisk", "MusterReadOnly", "MusterDiskNearlyFull", "MusterBusyLoop",
        "MusterWritesRefused", "MusterRefusedPackets", "MusterEventsLost", "MusterSeveralBuilds",
    ),
}  # fmt: skip
"""The headings that installed alert rules link to. The present page has them, too."""


def redirects() -> dict[str, str]:
    """The Markdown of each page, by its path in the repository's layout."""
    pages = {}
    for old, new in MOVED.items():
        title = (DOCS / new).read_text(encoding="utf-8").partition("\n")[0].removeprefix("# ")
        link = _link(old)
        paragraphs = [f"This page has moved to [{title}]({link})."]
        for heading in SECTIONS.get(old, ()):
            paragraphs += [f"## {heading}", f"See [{heading}]({link}#{heading.lower()})."]
        pages[f"docs/{old}"] = "\n\n".join(paragraphs) + "\n"
    return pages


def _link(old: str) -> str:
    return posixpath.relpath(f"/{MOVED[old]}", posixpath.dirname(f"/{old}"))


def missing_from(site: Path) -> list[str]:
    """The old paths at which a built site does not point to the present page."""
    missing = []
    for old in MOVED:
        page = (site / "docs" / old).with_suffix(".html")
        pointer = f'has moved to <a href="{_link(old).removesuffix(".md")}.html"'
        if not page.is_file() or pointer not in page.read_text(encoding="utf-8"):
            missing.append(old)
    return missing


if __name__ == "__main__" and (lacking := missing_from(Path(sys.argv[1]))):
    sys.exit(f"muster: the site has no redirect at {', '.join(lacking)}")
