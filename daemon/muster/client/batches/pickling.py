"""Pickles calls, runs them, and unpickles their ends. No other module of muster loads a pickle.

cloudpickle sends whatever can be imported by its name. Lambdas, closures and all of `__main__` go
as bytecode, which crashes another minor version of Python.
"""

from __future__ import annotations

import contextlib
import dis
import functools
import io
import marshal
import os
import pickle
import sys
import time
import traceback
from collections.abc import Callable, Iterator
from types import CodeType, FunctionType
from typing import Any, Final, ForwardRef
from weakref import WeakKeyDictionary

import cloudpickle

from muster.base.introspection import annotations_of
from muster_protocol.agents.batches import (
    CHUNK_S_MAX,
    PICKLE_BYTES_MAX,
    RESULTS_BYTES,
    Chunk,
    Returned,
)
from muster_protocol.base.wire.framing import encode
from muster_protocol.errors import UsageError

PYTHON: Final = f"{sys.version_info.major}.{sys.version_info.minor}"

NO_BYTECODE: Final = (
    f"the pool has Python {PYTHON}, and the client another version, so lambdas and code of the "
    "main script cannot travel: move them to a module of the pool"
)

PROTOCOL: Final = 5
"""Of pickle. Each supported version of Python reads it."""

TEXT_BYTES_MAX: Final = 8 * 1024
"""A traceback, or the message of an exception that is too large. Both fit one result."""

_IS_OURS: Final = WeakKeyDictionary[type, bool]()
"""For each class that has travelled as bytecode: whether this process has defined it. This is
module state, because cloudpickle also tracks classes for the whole process."""


class PoolTraceback(Exception):
    """The `__cause__` of a function's exception. Its text is the traceback in the pool."""


class _Pickler(cloudpickle.Pickler):  # type: ignore[misc]  # it has no types
    """Keeps the file names in bytecode, for tracebacks. cloudpickle drops them."""

    def __init__(self, file: io.BytesIO, python: str) -> None:
        super().__init__(file, PROTOCOL)
        self._python = python
        self.functions = list[FunctionType]()
        """Those that travel as bytecode, with their globals."""

    def reducer_override(self, value: object) -> Any:
        if isinstance(value, CodeType):
            if self._python != PYTHON:
                raise UsageError(NO_BYTECODE)
            return marshal.loads, (marshal.dumps(value),)
        if isinstance(value, ForwardRef):  # from Python 3.14 on, it holds all globals of its module
            return ForwardRef, (value.__forward_arg__,)
        try:
            reduced = super().reducer_override(value)
        except NameError:  # cloudpickle has evaluated an annotation that only type checkers know
            if not isinstance(value, FunctionType):
                raise
            value.__annotations__ = annotations_of(value)
            reduced = super().reducer_override(value)
        match value, reduced:
            case FunctionType() as function, tuple():
                self.functions.append(function)
            case type() as kind, (_, _, _, _, _, set_state):
                _IS_OURS.setdefault(kind, True)
                return (*reduced[:-1], functools.partial(_fill_class, set_state))
        return reduced


def _fill_class(set_state: Callable[[type, object], object], kind: type, state: object) -> None:
    """Leave a class alone that comes home in a result. cloudpickle would replace its attributes
    with copies, and its methods would no longer see the script's globals."""
    if not _IS_OURS.setdefault(kind, False):
        set_state(kind, state)


class _Unpickler(pickle.Unpickler):
    """Reads the pickles of every Python. A pool and its clients trust each other: SECURITY.md."""

    def find_class(self, module: str, name: str) -> Any:
        if module == "pathlib._local":  # only Python 3.13 has its paths there
            module = "pathlib"
        return super().find_class(module, name)


class _NamesOnly(_Unpickler):
    """Refuses bytecode, for a client with another version of Python."""

    def find_class(self, module: str, name: str) -> Any:
        if module.partition(".")[0] in ("cloudpickle", "marshal"):
            raise UsageError(NO_BYTECODE)
        return super().find_class(module, name)


class _Bare:
    """Pickles as an exception that is rebuilt without its constructor."""

    def __init__(self, kind: type, args: tuple[Any, ...], attributes: dict[str, Any]) -> None:
        self._parts = kind, args, attributes

    def __reduce__(self) -> tuple[Any, ...]:
        return _rebuilt, self._parts


def _rebuilt(kind: type[Exception], args: tuple[Any, ...], attributes: dict[str, Any]) -> Exception:
    error = kind.__new__(kind)
    error.args = args
    vars(error).update(attributes)
    return error


def pickled(value: object, what: str, *, beside: int = 0, python: str = PYTHON) -> bytes:
    """`beside`: bytes that count against the same limit. `python`: the reader's. Errors: UsageError
    if it is too large, or has bytecode for another Python; whatever pickling raises."""
    file = io.BytesIO()
    pickler = _Pickler(file, python)
    pickler.dump(value)
    data = file.getvalue()
    if (size := len(data) + beside) > PICKLE_BYTES_MAX:
        why = f"{what} has {size} bytes when pickled, and {PICKLE_BYTES_MAX} fit"
        for function, name in _large_variables(pickler.functions):
            raise UsageError(
                f"{why}: `{name}` travels with each call. Load it inside {function}, or move "
                "both to a module of the project and repeat muster run --pool with --replace"
            )
        raise UsageError(f"{why}: let the function load and save large data, and pass only paths")
    return data


def _large_variables(functions: list[FunctionType]) -> Iterator[tuple[str, str]]:
    """The names of a function, and of large data that it takes from an outer scope."""
    for function in functions:
        code = function.__code__
        outer = function.__globals__
        cells = dict(zip(code.co_freevars, function.__closure__ or (), strict=True))
        for name in (*cells, *_globals_of(code)):
            with contextlib.suppress(ValueError):  # the cell has no value yet
                value = cells[name].cell_contents if name in cells else outer.get(name)
                is_code = isinstance(value, FunctionType | type)
                if not is_code and len(cloudpickle.dumps(value)) > PICKLE_BYTES_MAX // 2:
                    yield function.__name__, name


def _globals_of(code: CodeType) -> Iterator[str]:
    yield from (each.argval for each in dis.get_instructions(code) if each.opname == "LOAD_GLOBAL")
    for inner in code.co_consts:
        if isinstance(inner, CodeType):
            yield from _globals_of(inner)


def unpickled(returned: Returned) -> tuple[Any, BaseException | None]:
    """The result of a call, and its exception."""
    try:
        value = _loads(returned.value)
    except BaseException as unreadable:  # noqa: BLE001 (the user's classes; the future gets it)
        unreadable.add_note("the function has run, but the client cannot unpickle its outcome")
        value = unreadable
    else:
        if not returned.traceback:
            return value, None
    if returned.traceback:  # not an assignment, which a frozen dataclass would refuse
        BaseException.__setattr__(value, "__cause__", PoolTraceback(returned.traceback))
    return None, value


def run_chunk(chunk: Chunk, node: str) -> Iterator[Returned]:
    """Run the first call of a chunk, and more while time and space last."""
    deadline = time.monotonic() + CHUNK_S_MAX
    size = 0
    pid = os.getpid()
    for index, arguments in chunk.calls:
        try:
            function = _load_input(chunk.functions[index], chunk.python)
            args, kwargs = _load_input(arguments, chunk.python)
            result = function(*args, **kwargs)
            returned = Returned(pickled(result, "the result", python=chunk.python))
        except BaseException as error:  # the user's function; the future gets it
            if os.getpid() != pid:
                raise
            returned = _raised(error, node, chunk.python)
        if os.getpid() != pid:  # a fork of the function: its answer would count for the next call
            sys.exit()
        yield returned
        size += len(encode(returned))
        if size >= RESULTS_BYTES or time.monotonic() >= deadline:
            return


def _loads(data: bytes) -> Any:
    return _Unpickler(io.BytesIO(data)).load()


def _load_input(data: bytes, python: str) -> Any:
    try:
        return _loads(data) if python == PYTHON else _NamesOnly(io.BytesIO(data)).load()
    except (ImportError, AttributeError) as error:
        error.add_note(
            "hint: the pool cannot import this. Put it into a module of the project, or its "
            "package into the dependencies, and repeat muster run --pool with --replace"
        )
        raise


def _raised(error: BaseException, node: str, python: str) -> Returned:
    """Keep as much of an exception as survives pickling. Many have a constructor that does not take
    their own `args`, or an attribute such as a socket."""
    assert error.__traceback__ is not None
    lines = traceback.format_exception(type(error), error, error.__traceback__.tb_next)
    text = _shortened(f"on {node}\n{''.join(lines).rstrip()}")
    kind = type(error)
    size = len(text.encode())
    for form in (error, _Bare(kind, error.args, vars(error))):
        with contextlib.suppress(Exception):  # the next form asks for less
            data = pickled(form, "the exception", beside=size, python=python)
            copy = _loads(data)
            if type(copy) is kind and (form is not error or str(copy) == str(error)):
                return Returned(data, text)
    with contextlib.suppress(Exception):  # not even its class travels; the traceback names it
        data = pickled(
            _Bare(kind, (_shortened(str(error)),), {}), "the exception", beside=size, python=python
        )
        _loads(data)
        return Returned(data, text)
    return Returned(pickled(RuntimeError(_shortened(lines[-1].strip())), "the exception"), text)


def _shortened(text: str) -> str:
    data = text.encode(errors="backslashreplace")
    if len(data) > TEXT_BYTES_MAX:
        data = data[: TEXT_BYTES_MAX // 2] + b" ... " + data[-TEXT_BYTES_MAX // 2 :]
    return data.decode(errors="ignore")
