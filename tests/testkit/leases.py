"""The lease of a real host."""

from __future__ import annotations

from muster.node.commands.local_cluster import LocalNode, ask


def is_kept(node: LocalNode) -> bool:
    """Whether keepers grant the lease of this node's worker."""
    status = ask(node, "status")
    return status is not None and status.lease == "keepers"
