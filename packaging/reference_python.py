"""The reference of the public Python API, from signatures and docstrings.

`SECTIONS` says what users can reach, and by which name. A test checks that it has all of
`muster.__all__` and `muster.testing`. What this page shows becomes a promise with the next release
(`tests/compat/promises.py`).
"""

from __future__ import annotations

import ast
import functools
import inspect
import itertools
import pkgutil
import re
import textwrap
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

import msgspec

import muster
from markup import anchor, code, prose

LINE_CHARS_MAX: Final = 96


class Item(NamedTuple):
    """A class or function on the page."""

    title: str
    path: str = ""
    """Where it is defined, if the title does not say so. Users do not construct such a class."""
    instance: str = ""
    """What examples call an instance of the class."""
    members: str | None = None
    """The names of its members for users; None: all public ones."""
    earlier_name_of: str = ""
    """The title of the item whose alias this is."""
    bookkeeping: str = ""
    """The fields of a struct that only the daemon sets. The page leaves them out."""


def _handle(title: str, path: str, instance: str = "") -> Item:
    """A class whose instances come from the client."""
    return Item(title, f"muster.client.{path}", instance or title)


def _is_error(value: object) -> bool:
    return inspect.isclass(value) and issubclass(value, BaseException)


_AGENT: Final = """state entries key current cluster keyed async_actions_max
entry_schema outcomes failures routes
schedules plan emit forget migrate migrate_entry"""
"""The members of `Agent` that the manual teaches: a part of `runtime.agent.USER_MEMBERS`."""

_ERRORS: Final = [name for name in muster.__all__ if _is_error(getattr(muster, name))]

SECTIONS: Final = {
    "Write agents": (
        Item("muster.Agent", instance="self", members=_AGENT),
        Item("muster.action"),
        Item("muster.step"),
        Item("muster.step_key"),
        Item("muster.cancel"),
        Item("muster.resource"),
        Item("muster.artifact"),
        Item("muster.ActionContext", "muster.ActionContext", "self.current", members=""),
        Item("muster.Batch", members=""),
        Item("muster.Backoff", members=""),
        Item("muster.Every"),
        Item(
            "muster.Queue",
            members="lease_s tries backoff results_s jobs_max time_limit_s warn_waiting_s "
            "warn_running_s",
        ),
        Item("muster.Variable", members=""),
        Item("muster.Number", members=""),
        Item("muster.Bandit", members=""),
        Item("muster.Signal"),
    ),
    "Connect": (
        Item("muster.connect"),
        Item("muster.Client", members=""),
        Item("muster.AsyncClient", "muster.AsyncClient", "cluster"),
    ),
    "Call agents": (
        _handle("Agent handle", "agents.AsyncAgentOf", "agent"),
        _handle("Request", "_requests.AsyncRequest", "request"),
        Item("muster.Rewind", members=""),
    ),
    "pydantic-ai": (
        Item("muster.pydantic_ai.SavedSteps", members=""),
        Item("muster.pydantic_ai.LiveText", instance="run"),
    ),
    "Queues": (
        _handle("Queue handle", "typed.queue.AsyncQueue", "queue"),
        _handle("Consumer", "typed.queue.AsyncWork", "work"),
        Item("muster.AsyncJob", "muster.AsyncJob", "job"),
        Item("muster.Job", "muster.Job", members=""),
    ),
    "Variables": (
        Item(
            "Variable handle",
            "muster.client.typed.live_variable.AsyncLiveVariable",
            "variable",
            "ask tell best value",
        ),
        _handle("Trial", "typed.variable.AsyncTrial", "trial"),
    ),
    "Pools": (_handle("Executor", "batches.futures.PicklingExecutor", "pool"),),
    "The store": (
        _handle("cluster.kv", "typed.store.AsyncKv"),
        _handle("Watch", "typed.store.AsyncWatch", "watch"),
        *(Item(f"muster.{name}") for name in ("KeyRow", "KeyChange", "Condition", "Put", "Delete")),
    ),
    "Locks and leases": (
        Item("muster.Lock", "muster.Lock"),
        _handle("Lease", "typed.leases.AsyncLease", "lease"),
    ),
    "Shared data": (
        _handle("cluster.shared", "typed.shared.AsyncShared"),
        _handle("Shared set", "typed.shared.AsyncSharedSet", "shared_set"),
        _handle("Shared counter", "typed.shared.AsyncSharedCounter", "counter"),
        _handle("Shared value", "typed.shared.AsyncSharedValue", "value"),
        _handle("Shared map", "typed.shared.AsyncSharedMap", "shared_map"),
        _handle("Watch of shared data", "typed.shared.AsyncSharedWatch", "watch"),
        Item("muster.ConflictingValue"),
        Item("muster.Rival", earlier_name_of="muster.ConflictingValue"),
    ),
    "Programs, signals and administration": (
        _handle("cluster.programs", "typed.programs.AsyncPrograms"),
        Item(
            "muster.Program",
            bookkeeping="version is_wanted declared_wall asked_wall alike_since number secrets_id "
            "in_place_since member_restarts secret_origins",
        ),
        Item("muster.Task", bookkeeping="not_as_root"),
        Item("muster.Container", bookkeeping="resolve routed"),
        Item("muster.Route"),
        Item("muster.MemberSchedule"),
        Item("muster.ConfigFile"),
        Item("muster.Health"),
        Item("muster.DataRules", bookkeeping="use use_wall"),
        _handle("cluster.states", "typed.states.AsyncStates"),
        _handle("cluster.signals", "typed.cluster.AsyncSignals"),
        _handle("cluster.admin", "typed.cluster.AsyncAdmin"),
    ),
    "Errors": tuple(Item(f"muster.{name}", members="") for name in _ERRORS),
    "Test agents": (
        Item("muster.testing.simulate"),
        Item("muster.testing.Cluster", instance="test_cluster"),
        Item("muster.testing.BlockingCluster", members=""),
        Item("muster.testing.AgentHarness", instance="harness"),
        Item("muster.testing.mock_agent"),
        Item("muster.testing.with_resources"),
        Item("muster.testing.use_artifacts"),
        *(
            Item(f"muster.testing.{name}", members="")
            for name in ("MockAgent", "InTurn", "VirtualClock", "UnsavedDataWarning")
        ),
    ),
    "Function actions, sensors and skills": (
        *(
            Item(f"muster.{name}", members="")
            for name in (
                "Emit",
                "Invoke",
                "Schedule",
                "Sensor",
                "PeriodicSensor",
                "Skill",
            )
        ),
        Item("muster.every (decorator)", "muster.every"),
        Item("muster.Action (class)", "muster.Action", members=""),
    ),
}


def page() -> Iterator[str]:
    """The blocks of the page."""
    yield "# Python API"
    yield (
        "This page defines the [public API](compatibility.md#what-stays-compatible) of "
        "`muster` and `muster.testing`. The client is shown as "
        "`muster.connect()` returns it, for asyncio and trio. `muster.Client` has the same members "
        "without `await` and `async`. To learn the API, begin with "
        "[agents](../python/write-an-agent.md) and "
        "[the library](../python/client-library.md)."
    )
    yield "\n".join(
        f"- **{section}:** " + ", ".join(f"[{e.title}](#{anchor(e.title)})" for e in items)
        for section, items in SECTIONS.items()
    )
    for section, items in SECTIONS.items():
        yield f"## {section}"
        for item in items:
            yield from _item(item)


def documented_names() -> dict[str, set[str]]:
    """For the import path of each class and function: the names that its entry shows as code."""
    names = {}
    for item in itertools.chain.from_iterable(SECTIONS.values()):
        shown = re.findall(r"`+([^`]+)`+", "\n".join(_item(item)))
        words = set(re.findall(r"\w+", " ".join(shown)))
        names[item.path or item.title] = words - set(item.bookkeeping.split())
    for blocking in ("Client", "Job"):  # their entries refer to the async ones
        names[f"muster.{blocking}"] |= names[f"muster.Async{blocking}"]
    return names


def _item(item: Item) -> Iterator[str]:
    value = pkgutil.resolve_name(item.path or item.title)
    yield f"### {item.title}"
    if item.earlier_name_of:
        link = f"[`{item.earlier_name_of}`](#{anchor(item.earlier_name_of)})"
        yield f"The earlier name of {link}. It works, too."
        return
    if not inspect.isclass(value):
        yield code(_call(item.path or item.title, value), "python")
    elif _is_error(value):
        names = dict.fromkeys(base.__name__ for base in value.__mro__[1:])
        bases = [f"`{name}`" for name in names if name in _ERRORS]
        yield f"Subclass of {', '.join(bases) or '`Exception`'}."
    elif not item.path and "Agent" not in (base.__name__ for base in value.__mro__):
        yield code(_call(item.title, value, omitted=item.bookkeeping), "python")
    yield from _docstring(inspect.getdoc(value) or "")
    if inspect.isclass(value):
        yield from _members(value, item)


def _members(kind: type, item: Item) -> Iterator[str]:
    """The documented attributes as a list, then the methods."""
    attributes = _attributes(kind)
    callables = _callables(kind)
    wanted = [*attributes, *callables] if item.members is None else item.members.split()
    if item.members is None and issubclass(kind, msgspec.Struct):
        # A struct is data to users. Its properties and methods serve the daemon.
        wanted = [name for name in attributes if name not in item.bookkeeping.split()]
    prefix = f"{item.instance}." if item.instance else ""
    listed = []
    methods = []
    aliases = {}
    for name in dict.fromkeys(wanted):
        member = callables.get(name)
        if inspect.isfunction(member):
            if member.__name__ == name:
                methods.append((name, member))
            else:
                aliases[member.__name__] = name
            continue
        text = attributes.get(name, "") if member is None else inspect.getdoc(member) or ""
        body = textwrap.indent("\n\n".join(filter(None, _docstring(text))), "    ").lstrip()
        listed.append(f"- **`{prefix}{name}`**: {body}")
    yield "\n\n".join(listed)
    for name, method in methods:
        title = item.instance if name == "__call__" else f"{prefix}{name}"
        yield f"#### {title}{'()' if name == '__call__' else ''}"
        yield code(_call(title, method, is_method=True), "python")
        yield from _docstring(inspect.getdoc(getattr(kind, name)) or "")
        if name in aliases:
            yield f"Its earlier name `{aliases[name]}` works, too."


def _own_classes(kind: type) -> list[type]:
    """The class and those of its bases that are in muster's source."""
    return [base for base in kind.__mro__ if base.__module__.startswith("muster")]


def _callables(kind: type) -> dict[str, Any]:
    """The public methods and properties, the class's own first."""
    members: dict[str, Any] = {}
    for base in _own_classes(kind):
        for name, member in vars(base).items():
            is_property = isinstance(member, property | functools.cached_property)
            is_public = not name.startswith("_") or name == "__call__"
            if is_public and (is_property or inspect.isfunction(member)):
                members.setdefault(name, member)
    return members


def _attributes(kind: type) -> dict[str, str]:
    """The docstrings of public attributes, in the class's body or in `__init__`. Python does not
    keep them, so they come from the source."""
    docstrings: dict[str, str] = {}
    for base in _own_classes(kind):
        (definition,) = ast.parse(inspect.getsource(base)).body
        bodies = [definition.body]
        bodies += [each.body for each in definition.body if getattr(each, "name", "") == "__init__"]
        for statement, after in itertools.chain.from_iterable(map(itertools.pairwise, bodies)):
            if not isinstance(statement, ast.Assign | ast.AnnAssign):
                continue
            target = statement.targets[0] if isinstance(statement, ast.Assign) else statement.target
            name = ast.unparse(target).removeprefix("self.")
            is_text = isinstance(after, ast.Expr) and isinstance(after.value, ast.Constant)
            if is_text and not name.startswith("_"):
                docstrings.setdefault(name, inspect.cleandoc(after.value.value))
    return docstrings


def _call(name: str, function: Any, *, is_method: bool = False, omitted: str = "") -> str:
    """A call with its parameters and its result, after the keyword that it needs."""
    signature = inspect.signature(function)
    parameters = []
    previous = None
    for parameter in list(signature.parameters.values())[is_method:]:
        if parameter.name in omitted.split():
            continue
        if parameter.kind is parameter.KEYWORD_ONLY and previous not in (
            parameter.KEYWORD_ONLY,
            parameter.VAR_POSITIONAL,
        ):
            parameters.append("*")
        parameters.append(_parameter(parameter))
        previous = parameter.kind
    result = "" if inspect.isclass(function) else _annotation(signature.return_annotation)
    keyword = "await " if inspect.iscoroutinefunction(function) else ""
    if inner := re.fullmatch(r"Async(?:Generator|Iterator)\[(.*)\]", result):
        keyword = "async with " if hasattr(function, "__wrapped__") else "async for ... in "
        result = inner[1]
    end = f") -> {result}" if result else ")"
    line = f"{keyword}{name}({', '.join(parameters)}{end}"
    if len(line) <= LINE_CHARS_MAX:
        return line
    return "\n".join([f"{keyword}{name}(", *(f"    {text}," for text in parameters), end])


def _parameter(parameter: inspect.Parameter) -> str:
    stars = {parameter.VAR_POSITIONAL: "*", parameter.VAR_KEYWORD: "**"}.get(parameter.kind, "")
    text = f"{stars}{parameter.name}"
    if annotation := _annotation(parameter.annotation):
        text += f": {annotation}"
    if parameter.default is parameter.empty:
        return text
    is_literal = isinstance(parameter.default, str | bytes | int | float | tuple | None)
    is_plain = is_literal and "<" not in repr(parameter.default)
    shown = is_plain or isinstance(parameter.default, msgspec.Struct)
    return f"{text} = {parameter.default!r}" if shown else f"{text} = ..."


def _annotation(annotation: Any) -> str:
    """A type without the names of modules, and without msgspec's constraints."""
    if annotation is inspect.Parameter.empty:
        return ""
    text = annotation if isinstance(annotation, str) else inspect.formatannotation(annotation)
    text = re.sub(r"(?:typing\.)?Annotated\[(.*?), msgspec\.Meta\(.*?\)\](?=$|[],\s])", r"\1", text)
    text = re.sub(r"\b(?:[a-z_]+\.)+(?=[A-Z])", "", text)
    # Before Python 3.14, some unions are printed in the old form.
    text = re.sub(r"^Optional\[(.*)\]$", r"\1 | None", text)
    return re.sub(r"^Union\[([\w, ]*)\]$", lambda union: union[1].replace(", ", " | "), text)


def _docstring(text: str) -> Iterator[str]:
    """The paragraphs of a docstring. Indented ones are examples, and "Errors:" begins a new one."""
    paragraphs = re.split(r"\n{2,}(?=\S)|(?<=:)\n{2,}(?= )", text.strip())
    for paragraph in paragraphs:
        if paragraph.startswith(("    ", ">>>")):
            yield code(paragraph, "pycon" if paragraph.lstrip().startswith(">>>") else "python")
            continue
        described, _, example = paragraph.partition("\n\n")
        before, has_errors, errors = described.partition("Errors:")
        yield prose(before.strip())
        yield f"**Errors:** {prose(errors.strip())}" if has_errors else ""
        yield code(example, "python") if example else ""
