"""List everything that muster promises to its users, one promise per line.

`promises.txt` has the promises of all releases. `test_promises.py` fails for each one that today's
code breaks. New features need no change of the list. Each release adds what it promises, with its
own code:

    .venv/bin/python tests/compat/promises.py | LC_ALL=C sort -u -o tests/compat/promises.txt \
        - tests/compat/promises.txt

This adds only the Python names that the reference documents. The internal names that releases
up to 0.4.0 promised stay in the list, and `test_surface.py` keeps that part frozen.

How to read a line:

    muster.Client.call(method, *, timeout_s=)   a call; `=` marks an optional argument
    muster.raft/1 voters[].lag: int | none      a field of `--json`, named by the result's schema
    control kv.get(*, key, stale=)              a request of the control protocol
    muster kv get --stale                       an option; with VALUE, it takes one

The list does not contain the keys of free JSON maps (`tags`, and the `data` of signals and events),
the values of metric labels, and texts for operators. `tests/golden` keeps the bytes of the
protocols.
"""

from __future__ import annotations

import argparse
import ast
import contextlib
import enum
import functools
import importlib
import inspect
import pkgutil
import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any
from unittest import mock

import msgspec
from msgspec import inspect as kinds

from muster_protocol.errors import LocalError, MusterError, OutcomeUnknown, Refused, RemoteError

OURS = ("muster.", "muster_protocol.", "muster_simulator.")
MODULES = ("muster", "muster.testing")
PACKAGES = ("muster.runtime", "muster.client")
"""Releases up to 0.4.0 promised nearly all names in the modules of these packages."""

FOR_AGENTS = {
    "muster_protocol.effects": ("DeadlineReached", "Effect", "Emit", "Notify", "Persist"),
    "muster_protocol.errors": ("UsageError",),
    "muster_protocol.types": ("Priority", "Scope", "Severity"),
}
"""Names that an agent returns or raises and that `muster` does not export."""

CAUGHT = (LocalError, MusterError, OutcomeUnknown, Refused, RemoteError)
"""Errors that users catch instead of their subclasses."""

BY_SYNTAX = (
    "__aenter__",
    "__aexit__",
    "__aiter__",
    "__call__",
    "__enter__",
    "__exit__",
    "__iter__",
)
"""Methods that a user calls without their name."""


def internal(*places: str) -> Any:
    """Import an internal module, which may have moved since the first release. `places`: its names,
    the newest first."""
    for place in places[:-1]:
        try:
            return importlib.import_module(place)
        except ModuleNotFoundError:
            continue
    return importlib.import_module(places[-1])


def promises(*, today: bool = False) -> list[str]:
    """The sorted list. With `today`, it also has the library's undocumented names, so that it can
    be compared with what earlier releases promised."""
    daemon = internal("muster.node.daemon", "muster.__main__")
    options = internal("muster.node.arguments", "muster.__main__")
    metrics = internal(
        "muster.health.handlers.metrics", "muster.troubles.methods.metrics", "muster.metrics"
    )
    history = internal("muster_simulator.commands.check_history")
    found = [
        *(_whole_library() if today else public_library()),
        *_requests(internal("muster_protocol.control.methods").METHODS),
        *_json(),
        *_commands("muster", internal("muster.control.cli.main").complete_parser()),
        *_commands("musterd", options.argument_parser()),
        *(f"exit muster {c.value}: {c.name}" for c in internal("muster.control.cli.context").Exit),
        *(f"exit muster check-history {c.value}: {c.name}" for c in history.HistoryExit),
        *(f"exit musterd {code}: {name.removeprefix('EXIT_')}"
          for name, code in vars(daemon).items() if name.startswith("EXIT_") and type(code) is int),
        *_settings(internal("muster.base.config.schema")),
        *(f"metric {f.name}{{{', '.join(f.labels)}}}: {'counter' if f.is_counter else 'gauge'}"
          for f in metrics.FAMILIES),
        *(f"metric {f.name}: histogram" for f in metrics.HISTOGRAMS),
    ]  # fmt: skip
    return sorted(dict.fromkeys(found))


# --- the library ----------------------------------------------------------------------------------


def documented_names() -> dict[str, set[str]]:
    """The entries of the Python reference, each with the names that it shows."""
    # packaging/ is not an installed package.
    with mock.patch.object(sys, "path", [str(Path(__file__).parents[2] / "packaging"), *sys.path]):
        return importlib.import_module("reference_python").documented_names()


def public_library() -> Iterator[str]:
    """The next release promises the names, members and parameters in the reference."""
    for path, shown in documented_names().items():
        yield path
        for use in _uses(pkgutil.resolve_name(path)):
            if member := re.match(r"\.(\w+)", use):
                if member[1] in shown or member[1] in BY_SYNTAX:
                    yield path + use
            elif not use.startswith("("):
                yield path + use
            elif path.rpartition(".")[2] in shown and (call := _documented_call(use, shown)):
                yield path + call


def _documented_call(signature: str, shown: set[str]) -> str:
    """The signature without undocumented optional keywords; "" if more is undocumented."""
    positional, star, keywords = signature.partition("*")
    keywords = re.sub(r", (\w+)=", lambda each: each[0] if each[1] in shown else "", keywords)
    call = positional + star + keywords
    return call if shown.issuperset(re.findall(r"\w+", call.removesuffix(" async"))) else ""


def _whole_library() -> Iterator[str]:
    """All that a release may have promised. That includes the names that a module imports, because
    an earlier release may have defined them there."""
    inside = [
        f"{package}.{module.name}"
        for package in PACKAGES
        for module in pkgutil.iter_modules(importlib.import_module(package).__path__)
    ]
    values = {path: pkgutil.resolve_name(path) for path in documented_names()}
    for home in (*MODULES, *FOR_AGENTS, *inside):
        module = importlib.import_module(home)
        for name in FOR_AGENTS.get(home) or getattr(module, "__all__", vars(module)):
            values[f"{home}.{name}"] = getattr(module, name)
    for path, value in values.items():
        yield path
        if _has_home(value) and value.__module__.startswith(OURS):
            yield from (path + use for use in _uses(value))


def _has_home(value: object) -> bool:
    """Whether the value knows its module, as classes and functions do. Constants do not."""
    return isinstance(value, type) or inspect.isfunction(value)


@functools.cache
def _uses(value: Any) -> Sequence[str]:
    """The ways to use a class or a function. Each is printed after its name."""
    if inspect.isfunction(value):
        return [_signature(value)]
    if issubclass(value, enum.Enum):
        return [f".{member}" for member in value.__members__]
    found = [f" is a {error.__name__}" for error in CAUGHT if issubclass(value, error)]
    if not getattr(value, "_is_protocol", False):
        with contextlib.suppress(ValueError):  # an exception without its own `__init__`
            found.append(_signature(value))
    for base in value.__mro__:
        if base.__module__.startswith(OURS):
            names = {**vars(base), **inspect.get_annotations(base)}
            for name in (*names, *_assigned(base.__module__).get(base.__name__, ())):
                if not name.startswith("_") or name in BY_SYNTAX:
                    found.append(f".{name}{_method_signature(value, name)}")
    return found


@functools.cache
def _assigned(module: str) -> dict[str, list[str]]:
    """The classes of a module, with what they assign to `self`."""
    found: dict[str, list[str]] = {}
    for node in ast.parse(inspect.getsource(importlib.import_module(module))).body:
        if isinstance(node, ast.ClassDef):
            found[node.name] = [
                each.attr for each in ast.walk(node)
                if isinstance(each, ast.Attribute) and isinstance(each.ctx, ast.Store)
                and isinstance(each.value, ast.Name) and each.value.id == "self"
            ]  # fmt: skip
    return found


def _method_signature(owner: type[Any], name: str) -> str:
    """The signature of a method; "" if `name` is not a method."""
    method = inspect.getattr_static(owner, name, None)
    if inspect.isfunction(method):
        return _signature(method, but_first=1)
    return (
        _signature(getattr(owner, name)) if isinstance(method, classmethod | staticmethod) else ""
    )


def _signature(function: Any, *, but_first: int = 0) -> str:
    """A signature such as `(a, b=, *, c=)`. "async" follows if the caller must await the result."""
    signature = inspect.signature(function)
    parameters = [
        each.replace(
            annotation=each.empty, default=each.empty if each.default is each.empty else _Unsaid()
        )
        for each in signature.parameters.values()
    ]
    plain = inspect.Signature(parameters[but_first:])
    return f"{plain}{' async' if inspect.iscoroutinefunction(function) else ''}"


class _Unsaid:
    """Replaces a default value, so that it is not printed."""

    def __repr__(self) -> str:
        return ""


# --- requests and their answers -------------------------------------------------------------------


def _requests(methods: Mapping[str, Any]) -> Iterator[str]:
    for method, row in methods.items():
        params = row.params
        answer = row.result
        yield f"control {method}{_signature(params)}"
        for field in _fields_of(params):
            yield from _accepted(f"control {method} {field.name}", field.type)
        schema = _schema(answer)
        yield f"control {method} answers: {schema or 'item'}"
        if not schema:
            yield from _fields(f"control {method} item.", answer)


def _json() -> Iterator[str]:
    """Every result that names its schema, wherever it is defined."""
    late = (
        "muster.store.commands.recovery",
        "muster.health.commands.diagnosis",
        "muster.health.commands.debug",
        "muster_simulator.experiments.experiment",
    )
    for name in late:
        internal(name)  # commands import these when they run
    survey = internal("muster_protocol.store.raft.survivors").Survey
    vars(internal("muster.store.commands.recovery")).setdefault(
        "Survey", survey
    )  # it is there for mypy only
    waiting = [msgspec.Struct]
    while waiting:
        kind = waiting.pop()
        waiting += kind.__subclasses__()
        if kind.__module__.startswith(OURS) and (schema := _schema(kind)):
            yield from _fields(f"{schema} ", kind)


def _schema(kind: type[Any]) -> str:
    """The schema that a result names, such as muster.status/1; "" if it names none."""
    defaults = dict(zip(kind.__struct_fields__[::-1], kind.__struct_defaults__[::-1], strict=False))
    schema = defaults.get("schema")
    return schema if isinstance(schema, str) else ""


def _fields(path: str, kind: type[Any]) -> Iterator[str]:
    """Each field of an answer, and of the objects in it."""
    for field in _fields_of(kind):
        yield from _answered(f"{path}{field.encode_name}", field.type)


def _fields_of(kind: type[Any]) -> Sequence[kinds.Field]:
    struct = kinds.type_info(kind)
    assert isinstance(struct, kinds.StructType)
    return struct.fields


def _answered(path: str, kind: kinds.Type, above: tuple[type[Any], ...] = ()) -> Iterator[str]:
    """`above`: the objects around it. One that contains its own kind is listed once."""
    several = kind.types if isinstance(kind, kinds.UnionType) else (kind,)
    yield f"{path}: {' | '.join(sorted(_word(each) for each in several))}"
    for each in several:
        if isinstance(each, kinds.StructType | kinds.DataclassType):
            for field in each.fields if each.cls not in above else ():
                inner = f"{path}.{field.encode_name}"
                yield from _answered(inner, field.type, (*above, each.cls))
        elif isinstance(each, kinds.ListType | kinds.VarTupleType):
            yield from _answered(f"{path}[]", each.item_type, above)
        elif isinstance(each, kinds.DictType):
            yield from _answered(f"{path}{{}}", each.value_type, above)


def _accepted(path: str, kind: kinds.Type) -> Iterator[str]:
    """One line for each type or word that a user may give, since more may be added."""
    for each in kind.types if isinstance(kind, kinds.UnionType) else (kind,):
        words = each.values if isinstance(each, kinds.LiteralType) else [_word(each)]
        yield from (f"{path} takes {word}" for word in words)


def _word(kind: kinds.Type) -> str:
    word = type(kind).__name__.removesuffix("Type").lower()
    words = {"vartuple": "list", "struct": "object", "dataclass": "object", "dict": "object",
             "literal": "str", "enum": "str"}  # fmt: skip
    return words.get(word, word)


# --- commands, settings ---------------------------------------------------------------------------


def _commands(path: str, parser: argparse.ArgumentParser, general: Any = ("-h",)) -> Iterator[str]:
    """The arguments and verbs of a command. `general`: options that are already listed."""
    arguments = list[str]()
    options = list[str]()
    may_stand_alone = True
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            may_stand_alone = not action.required
            for word, verb in action.choices.items():
                yield from _commands(f"{path} {word}", verb, {*general, *options})
        elif not action.option_strings:
            name = str(action.metavar or action.dest)
            several = {"?": [f"{name}="], "*": [f"*{name}"], "+": [name, f"*{name}"]}
            arguments += several.get(str(action.nargs), [name])
            yield from (f"{path} {word}" for word in action.choices or ())
        elif not {*general}.intersection(action.option_strings):
            options += action.option_strings
            value = "" if action.nargs == 0 else " VALUE"
            yield from (f"{path} {option}{value}" for option in action.option_strings)
            assert not action.required, "a needed option has no place in the list yet"
    if may_stand_alone:
        yield f"{path}({', '.join([*arguments, '/'] if arguments else [])})"


def _settings(schema: Any) -> Iterator[str]:
    old_names = {new: old for old, new in schema.RENAMED.items()}
    for section, kind in schema.SECTIONS.items():
        for field in _fields_of(kind):
            key = f"{section}.{field.name}"
            for name in (key, *filter(None, [old_names.get(key)])):
                yield f"setting {name} = {field.default!r}"
                yield from _accepted(f"setting {name}", field.type)
    # Its type is any text, so only its parser knows the words.
    timeout_of = internal("muster_protocol.programs.failover").timeout_of
    words = filter(timeout_of, ("default", "fast"))
    yield from (f"setting cluster.failover takes {word}" for word in words)


if __name__ == "__main__":
    print("\n".join(promises()))
