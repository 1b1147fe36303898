"""Starts `child`. This module defines nothing, because a client's names may point to `__main__`."""

from muster.agents.pool import child

child.main()
