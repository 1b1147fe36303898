"""An import path of release 0.3.0, which pickles contain: see `muster.entry_points`."""

from muster_protocol.agents.search import Number

__all__ = ["Number"]
