"""Stand-ins for the resources of agents."""

from __future__ import annotations

from typing import Any, TypeVar, cast

from muster.runtime.agent import Agent
from muster.runtime.resources import resources_of
from muster_protocol.errors import UsageError

A = TypeVar("A", bound=Agent)


def with_resources(kind: type[A], /, **values: Any) -> type[A]:
    """Return a class like `kind`, with these values in place of its resources. Pass it to
    `Cluster`, or an instance of it to `AgentHarness`. They load all other resources.

        >>> import muster
        >>> from muster.testing import with_resources
        >>>
        >>> class Speller(muster.Agent):
        ...     @muster.resource
        ...     def words(self) -> set[str]:
        ...         raise FileNotFoundError("words.txt")
        ...
        >>> with_resources(Speller, words={"tea"})().words
        {'tea'}

    Errors: UsageError if the class has no resource of such a name.
    """
    if not isinstance(kind, type):
        raise UsageError(f"with_resources takes the class {type(kind).__name__}, not an agent")
    known = resources_of(kind)
    for name in values:
        if name not in known:
            names = ", ".join(known) or "none"
            raise UsageError(f"{kind.__name__} has no resource {name!r}; it has: {names}")
    # A plain attribute would turn a function into a method.
    members = {name: staticmethod(value) for name, value in values.items()}
    origin = {"__module__": kind.__module__, "__qualname__": kind.__qualname__}
    return cast("type[A]", type(kind.__name__, (kind,), members | origin))
