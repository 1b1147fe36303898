"""Pickles calls, runs them, and unpickles their ends. No other module of muster loads a pickle.

cloudpickle sends whatever can be imported by its name. Lambdas, closures and all of `__main__` go
as bytecode, which crashes another minor version of Python.
"""

from __future__ import annotations

import contextlib
import dis
import functools
import io
import itertools
import marshal
import operator
import os
import pickle
import pkgutil
import random
import sys
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from types import CodeType, FunctionType, MemberDescriptorType
from typing import Any, Final, ForwardRef, Protocol
from weakref import WeakKeyDictionary

import cloudpickle
import msgspec

from muster.base.introspection import annotations_of
from muster.client import _spans
from muster.client._blob_channel import BlobsUnavailable
from muster.client._own_files import with_own_files
from muster.client.batches.generators import (
    GENERATORS_MAX,
    GeneratorIds,
    generator_classes,
    importable_name,
)
from muster.client.batches.parts import Input, Part
from muster_protocol.agents.batches import (
    BUFFER_BYTES_MIN,
    BUFFERS_MAX,
    CHUNK_BLOB_BYTES,
    CHUNK_S_MAX,
    HEAD_BYTES_MAX,
    PICKLE_BYTES_MAX,
    RESULTS_BYTES,
    Chunk,
    Pickled,
    Returned,
    blob_bytes,
)
from muster_protocol.base.wire.framing import encode
from muster_protocol.blobs.layout import Buffer
from muster_protocol.blobs.messages import BlobRef
from muster_protocol.errors import UsageError
from muster_protocol.limits import BLOB_BYTES_MAX

PYTHON: Final = f"{sys.version_info.major}.{sys.version_info.minor}"

NO_BYTECODE: Final = (
    f"the pool has Python {PYTHON}, and the client another version, so lambdas and code of the "
    "main script cannot travel: move them to a module of the pool"
)

NO_DISK_SHUFFLE: Final = (
    "Dask would shuffle through one host's disk, and lose the rows of the others: call "
    'dask.config.set({"dataframe.shuffle.method": "tasks"}) before you build the graph'
)

PROTOCOL: Final = 5
"""Of pickle. Each supported version of Python reads it."""

TEXT_BYTES_MAX: Final = 8 * 1024
"""A traceback, or the message of an exception that is too large. Both fit one result."""

MEMBERS_MAX: Final = 16
"""An exception group that is too large keeps so many members. A traceback shows about as many."""

_IS_OURS: Final = WeakKeyDictionary[type, bool]()
"""For each class that has travelled as bytecode: whether this process has defined it. This is
module state, because cloudpickle also tracks classes for the whole process."""

ID_BYTES: Final = 16

_INITIALIZED: Final[dict[bytes, Path]] = {}
"""The id of the last initializer that this process has run, and the working directory that it has
left. This is module state, because an initializer prepares the whole process."""


class PoolTraceback(Exception):
    """The `__cause__` of a function's exception. Its text is the traceback in the pool."""


class BlobLost(BaseException):
    """A blob of a call could not travel. This is no outcome of the call, which is sent again."""


Read = Callable[[BlobRef], Buffer]


class BlobStore(Protocol):
    """The blobs of a process that runs calls. Errors: BlobLost; MusterError if the call fails."""

    def read(self, ref: BlobRef) -> Buffer:
        """The content, which the caller may change."""

    def write(self, content: Buffer) -> BlobRef:
        """Make a blob that stays until the executor has fetched it."""


class SharedValue:
    """What `put` returns. Unpickling it gives the value."""

    def __init__(self, value: Input) -> None:
        self._sections = (value,) if isinstance(value, bytes) else value

    def __reduce_ex__(self, protocol: Any) -> tuple[Any, ...]:
        wrap = pickle.PickleBuffer if protocol >= PROTOCOL else bytearray
        return _loads, tuple(wrap(each) if type(each) is Part else each for each in self._sections)

    def __deepcopy__(self, _memo: object) -> SharedValue:
        return self

    def __repr__(self) -> str:
        return f"<a value of {sum(map(len, self._sections))} bytes for the calls of a pool>"


class _Pickler(cloudpickle.Pickler):  # type: ignore[misc]  # it has no types
    """Keeps the file names in bytecode, for tracebacks. cloudpickle drops them."""

    def __init__(
        self,
        value: object,
        python: str = PYTHON,
        ids: dict[int, bytes] | None = None,
        first: Sequence[object] = (),
    ) -> None:
        """Pickle `value`. `ids`: of the generators that a process keeps, by their addresses.
        `first`: objects in `value` with which the pickle begins."""
        file = io.BytesIO()
        buffers = list[memoryview]()
        super().__init__(file, PROTOCOL, functools.partial(_stays_in_band, buffers))
        self._python = python
        self._ids = ids or {}
        self.functions = list[FunctionType]()
        """Those that travel as bytecode, with their globals."""
        self.classes = list[type]()
        """Those that travel with their attributes."""
        self.codes = list[CodeType]()
        """The code of all functions, also of those that travel by name."""
        self.generators = list[object]()
        """The random generators that travel with their state."""
        self.cuts = list[int]()
        """Where each of `first` ends."""
        for each in first:
            self.dump(each)  # it stays in the memo, so `value` only refers to it
            file.seek(-len(pickle.STOP), io.SEEK_END)
            file.write(pickle.POP)
            self.cuts.append(file.tell())
        self.dump(value)
        self.data = file.getvalue()
        self.sections: list[Buffer] = [self.data, *buffers]
        """The buffers are the value's own memory."""
        self.size = sum(map(len, self.sections))

    @functools.cached_property
    def _generator_classes(self) -> tuple[type, ...]:
        return generator_classes()

    def reducer_override(self, value: object) -> Any:
        if isinstance(value, FunctionType):
            self.codes.append(value.__code__)
        elif isinstance(value, self._generator_classes):
            return self._reduce_generator(value)
        elif type(value).__module__ == "partd.file":
            raise UsageError(NO_DISK_SHUFFLE)
        elif type(value) is getattr(sys.modules.get("numpy"), "memmap", None):
            return _reduce_memmap(value)
        elif isinstance(value, functools._lru_cache_wrapper):
            return _reduce_cached(value)
        if isinstance(value, CodeType):
            if self._python != PYTHON:
                raise UsageError(NO_BYTECODE)
            return marshal.loads, (marshal.dumps(value),)
        if isinstance(value, ForwardRef):  # from Python 3.14 on, it holds all globals of its module
            return ForwardRef, (value.__forward_arg__,)
        return self._reduce_definition(value)

    def _reduce_definition(self, value: object) -> Any:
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
                self.classes.append(kind)
                _IS_OURS.setdefault(kind, True)
                if issubclass(kind, msgspec.Struct):
                    reduced = _with_fields(kind, reduced)
                return (*reduced[:-1], functools.partial(_fill_class, set_state))
        return reduced

    def _reduce_generator(self, generator: object) -> Any:
        if type(generator) is random.SystemRandom:  # it has no state, and refuses to be pickled
            return random.SystemRandom, ()
        if name := importable_name(generator):
            return pkgutil.resolve_name, (name,)
        if id_ := self._ids.get(id(generator)):
            # A pool of an earlier release lacks the function, and loads a copy for each call.
            load = _Reduced(getattr, (sys.modules[__name__], "_kept_generator", pickle.loads))
            return operator.call, (load, _Pickler(generator).data + id_)
        self.generators.append(generator)
        return NotImplemented


def out_of_band(part: bytes | Part) -> object:
    """Wrap a part, so that it travels beside the pickle that refers to it."""
    return pickle.PickleBuffer(part)


def _stays_in_band(buffers: list[memoryview], buffer: pickle.PickleBuffer) -> bool:
    view = buffer.raw()
    is_small = len(view) < BUFFER_BYTES_MIN and not isinstance(view.obj, Part)
    if is_small or len(buffers) == BUFFERS_MAX:
        return True
    buffers.append(view)
    return False


@functools.lru_cache(GENERATORS_MAX)
def _kept_generator(data: bytes) -> object:
    """This process's copy of a generator. `data` ends with its id, which unpickling ignores."""
    return _loads(data)


def _initialize(load: Callable[..., object], data: Buffer, *buffers: Buffer) -> None:
    """Load a pickle that calls an initializer, unless that was the last one in this process.
    `data` ends with its id. Pickles name this function."""
    id_ = bytes(data[-ID_BYTES:])
    if id_ not in _INITIALIZED:
        _INITIALIZED.clear()
        load(data, *buffers)
        _INITIALIZED[id_] = Path.cwd()
    os.chdir(_INITIALIZED[id_])  # the pool resets it after each call


def _reduce_memmap(array: Any) -> Any:
    """Writes to a copy would not reach the file, so they must fail."""
    if array.mode not in ("r+", "w+"):
        return NotImplemented
    numpy = sys.modules["numpy"]
    return numpy.broadcast_to, (numpy.asarray(array), array.shape)  # a read-only view


def _reduce_cached(cached: Any) -> Any:
    """pickle sends a function with `lru_cache` by its name, which the pool may lack. Its copy
    begins with an empty cache."""
    by_value = ("__main__", *cloudpickle.list_registry_pickle_by_value())
    is_local = "<locals>" in getattr(cached, "__qualname__", "")
    if cached.__module__ not in by_value and not is_local:
        return NotImplemented
    options = cached.cache_parameters()
    decorator = _Reduced(functools.lru_cache, (options["maxsize"], options["typed"]))
    return operator.call, (decorator, cached.__wrapped__)


def _with_fields(kind: type[msgspec.Struct], reduced: tuple[Any, ...]) -> tuple[Any, ...]:
    """cloudpickle makes an empty class and then sets its attributes, but a struct gets its fields
    and options only when it is made."""
    make, (meta, name, bases, namespace, *tracking), *rest = reduced
    # `msgspec.structs.fields` would evaluate the annotations, whose names the pool lacks.
    encoded = dict(zip(kind.__struct_fields__, kind.__struct_encode_fields__, strict=True))
    defaults = dict(zip(reversed(encoded), reversed(kind.__struct_defaults__), strict=False))
    fields = [each for each in annotations_of(kind) if each in encoded]
    namespace = {**namespace, "__annotations__": dict.fromkeys(fields, object)}
    for each in fields:
        default: Any = defaults.get(each, msgspec.NODEFAULT)
        is_factory = type(default).__module__ == "msgspec._core" and hasattr(default, "factory")
        given = {"default_factory": default.factory} if is_factory else {"default": default}
        namespace[each] = _Reduced(
            functools.partial(msgspec.field, name=encoded[each], **given), ()
        )
    if "__post_init__" in vars(kind):  # the method itself may refer to the class
        namespace["__post_init__"] = operator.methodcaller("__post_init__")
    config = kind.__struct_config__
    options = {key: getattr(config, key) for key in dir(config) if not key.startswith("_")}
    options["kw_only"] = any(each not in kind.__match_args__ for each in fields)
    arguments = functools.partial(meta, **options), name, bases, namespace, *tracking
    return make, arguments, *rest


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
        found = super().find_class(module, name)
        return functools.partial(_loads, kind=_NamesOnly) if found is _loads else found


class _ViewFile(io.RawIOBase):
    """Reads a buffer in place. `BytesIO` would copy it first."""

    def __init__(self, content: Buffer) -> None:
        self._rest = memoryview(content)

    def readable(self) -> bool:
        return True

    def readinto(self, target: Any) -> int:
        count = min(len(target), len(self._rest))
        target[:count] = self._rest[:count]
        self._rest = self._rest[count:]
        return count


class _Reduced:
    """Is unpickled as `function(*args)`, with the attributes in `state`."""

    def __init__(
        self,
        function: Callable[..., Any],
        args: tuple[Any, ...],
        state: dict[str, Any] | None = None,
    ) -> None:
        self._parts = function, args, state or None

    def __reduce__(self) -> tuple[Any, ...]:
        return self._parts


def _rebuilt(kind: type[Exception], args: tuple[Any, ...], attributes: dict[str, Any]) -> Exception:
    error = kind.__new__(kind)
    error.args = args
    vars(error).update(attributes)
    return error


def send_by_value(module: str) -> None:
    """From now on, the functions and classes of this module travel like those of `__main__`."""
    cloudpickle.register_pickle_by_value(sys.modules[module])


def pickled(
    value: object, what: str, *, python: str = PYTHON, blobs: BlobStore | None = None
) -> Pickled:
    """Pickle an outcome. `python`: the reader's. Errors: UsageError if it is too large, or has
    bytecode for another Python; those of `blobs`; whatever pickling raises."""
    pickler = _Pickler(value, python)
    if pickler.size <= PICKLE_BYTES_MAX:
        return pickler.data
    return _written(pickler, what, blobs)


def _written(pickler: _Pickler, what: str, blobs: BlobStore | None) -> Pickled:
    sections = _within_limit(pickler, what)
    if blobs is None:
        raise needs_blobs(
            what, pickler.size, "the client or the pool's queue has an earlier release"
        )
    try:
        return tuple(
            bytes(each) if len(each) <= HEAD_BYTES_MAX else blobs.write(each) for each in sections
        )
    except BlobsUnavailable as error:
        raise needs_blobs(what, pickler.size, str(error)) from None


def needs_blobs(what: str, size: int, reason: str) -> UsageError:
    """The error for a large value in a cluster that is not fully upgraded."""
    return UsageError(f"{what} has {size} bytes when pickled, and {PICKLE_BYTES_MAX} fit: {reason}")


def pickled_input(
    value: object, what: str, generators: GeneratorIds, *, is_shared: bool = False
) -> tuple[list[Buffer], int]:
    """The pickle of a function or its arguments with its buffers, and a hash of the code in them.
    `is_shared`: several calls will use this pickle. Errors: as `pickled`."""
    pickler = _input_pickler(value, generators, is_shared=is_shared)
    return _within_limit(pickler, what), hash(frozenset(pickler.codes))


def pickled_in_pieces(
    value: object, what: str, generators: GeneratorIds, *, first: Sequence[object]
) -> tuple[list[Buffer], list[Buffer]]:
    """One pickle in pieces, and its buffers. Each of `first`, which are objects in `value`, has a
    piece that depends on nothing after it. Errors: as `pickled`."""
    pickler = _input_pickler(value, generators, first=first)
    data, *buffers = _within_limit(pickler, what)
    bounds = itertools.pairwise([0, *pickler.cuts, len(data)])
    return [memoryview(data)[start:end] for start, end in bounds], buffers


def _input_pickler(
    value: object,
    generators: GeneratorIds,
    *,
    is_shared: bool = False,
    first: Sequence[object] = (),
) -> _Pickler:
    pickler = _Pickler(value, first=first)
    code: list[FunctionType | type] = [*pickler.functions, *pickler.classes]
    if pickler.generators and code:
        # The generators that the code alone brings along are those from its outer scopes.
        outer = _Pickler(code).generators
        ids = {id(each): generators.id_of(each, code[0].__qualname__) for each in outer}
        pickler = _Pickler(value, ids=ids, first=first)
    for generator in pickler.generators:
        generators.note_copy(generator, is_shared=is_shared)
    return pickler


def _within_limit(pickler: _Pickler, what: str) -> list[Buffer]:
    if pickler.size > BLOB_BYTES_MAX:
        reason = f"{what} has {pickler.size} bytes when pickled, and {BLOB_BYTES_MAX} fit"
        for function, name in _large_variables(pickler.functions):
            raise UsageError(
                f"{reason}: `{name}` travels with each call. Load it inside {function}, or move "
                "both to a module of the project and repeat muster run --pool with --replace"
            )
        raise UsageError(
            f"{reason}: let the function load and save large data, and pass only paths"
        )
    return pickler.sections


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
                if not is_code and _Pickler(value).size > BLOB_BYTES_MAX // 2:
                    yield function.__name__, name


def _globals_of(code: CodeType) -> Iterator[str]:
    yield from (each.argval for each in dis.get_instructions(code) if each.opname == "LOAD_GLOBAL")
    for inner in code.co_consts:
        if isinstance(inner, CodeType):
            yield from _globals_of(inner)


def unpickled(returned: Returned, read: Read | None = None) -> tuple[Any, BaseException | None]:
    """The result of a call, and its exception."""
    try:
        value = _load(returned.value, read)
    except BaseException as unreadable:  # noqa: BLE001 (the user's classes; the future gets it)
        unreadable.add_note("the function has run, but the client cannot load its outcome")
        value = unreadable
    else:
        if not returned.traceback:
            return value, None
    if returned.traceback:  # not an assignment, which a frozen dataclass would refuse
        BaseException.__setattr__(value, "__cause__", PoolTraceback(returned.traceback))
    return None, value


def run_chunk(
    chunk: Chunk, node: str, blobs: BlobStore | None = None, pool: str = "pool"
) -> Iterator[Returned]:
    """Run the first call of a chunk, and more while time and space last. `pool`: its name, for
    spans. Errors: BlobLost."""
    deadline = time.monotonic() + CHUNK_S_MAX
    filled = 0.0
    contexts = dict(chunk.contexts)
    context = ""
    for number, (index, arguments) in enumerate(chunk.calls):
        context = contexts.get(number, context)
        run = (
            functools.partial(_spans.call_in_pool, pool, node, context)
            if context
            else operator.call
        )
        returned = _run_call(chunk, chunk.functions[index], arguments, node, blobs, run)
        yield returned
        filled += len(encode(returned)) / RESULTS_BYTES
        filled += blob_bytes(returned.value) / CHUNK_BLOB_BYTES
        if filled >= 1 or time.monotonic() >= deadline:
            return


def _run_call(
    chunk: Chunk,
    code: Pickled,
    arguments: Pickled,
    node: str,
    blobs: BlobStore | None,
    run: Callable[..., Any],
) -> Returned:
    pid = os.getpid()
    read = blobs.read if blobs else None
    blobs = blobs if chunk.takes_blobs else None
    try:
        function = _load_input(code, chunk.python, read)
        args, kwargs = _load_input(arguments, chunk.python, read)
        result = run(function, *args, **kwargs)
        if os.getpid() != pid:  # a fork of the function: its reply would count for the next call
            sys.exit()
        return Returned(pickled(result, "the result", python=chunk.python, blobs=blobs))
    except BaseException as error:  # the user's function; the future gets it
        if os.getpid() != pid or isinstance(error, BlobLost):
            raise
        return _raised(error, node, chunk.python, blobs)


def _loads(data: Buffer, *buffers: Buffer, kind: type[_Unpickler] = _Unpickler) -> Any:
    """Pickles name this function, and release 0.4.0 has it with the first parameter."""
    file = io.BytesIO(data) if isinstance(data, bytes) else io.BufferedReader(_ViewFile(data))
    return kind(file, buffers=buffers).load()


def _load(value: Pickled, read: Read | None, kind: type[_Unpickler] = _Unpickler) -> Any:
    if isinstance(value, bytes):
        return _loads(value, kind=kind)
    assert read is not None
    return _loads(*(each if isinstance(each, bytes) else read(each) for each in value), kind=kind)


def _load_input(value: Pickled, python: str, read: Read | None) -> Any:
    try:
        return _load(value, read, _Unpickler if python == PYTHON else _NamesOnly)
    except (ImportError, AttributeError) as error:
        error.add_note(
            "hint: the pool cannot import this. Put it into a module of the project, or its "
            "package into the dependencies, and repeat muster run --pool with --replace"
        )
        raise


def _raised(error: BaseException, node: str, python: str, blobs: BlobStore | None) -> Returned:
    assert error.__traceback__ is not None
    lines = traceback.format_exception(type(error), error, error.__traceback__.tb_next)
    text = _shortened(f"on {node}\n{with_own_files(''.join(lines)).rstrip()}")
    bytes_max = PICKLE_BYTES_MAX - len(text.encode())
    with contextlib.suppress(Exception):  # if it cannot travel whole, it is shortened below
        whole = _Pickler(_portable(error, python, BLOB_BYTES_MAX), python)
        is_small = whole.size <= bytes_max
        return Returned(whole.data if is_small else _written(whole, "the exception", blobs), text)
    with contextlib.suppress(Exception):  # the user's class must not end the process
        return Returned(_Pickler(_portable(error, python, bytes_max), python).data, text)
    return Returned(_Pickler(_substitute(error, bytes_max)).data, text)


def _portable(error: BaseException, python: str, bytes_max: int) -> object:
    """Keep as much of an exception as survives pickling. Many have a constructor that does not take
    their own `args`, or an attribute such as a socket."""
    for form in _forms(error, python, bytes_max):
        copy = _copied(form, python, bytes_max)
        if type(copy) is type(error) and (form is not error or _facts(copy) == _facts(error)):
            return form
    return _substitute(error, bytes_max)


def _substitute(error: BaseException, bytes_max: int) -> RuntimeError:
    """Stands in for an exception whose class cannot travel."""
    summary = f"{type(error).__qualname__}: {_message_of(error)}"
    return RuntimeError(_shortened(summary, min(TEXT_BYTES_MAX, bytes_max // 2)))


def _forms(error: BaseException, python: str, bytes_max: int) -> Iterator[object]:
    """Ways to pickle an exception, the most complete one first."""
    yield error
    kind = type(error)
    attributes = _surviving(vars(error), python, bytes_max)
    if isinstance(error, BaseExceptionGroup):
        new = BaseExceptionGroup.__new__
        members = [_portable(each, python, bytes_max) for each in error.exceptions]
        yield _Reduced(new, (kind, error.message, members), attributes)
        first = error.exceptions[:MEMBERS_MAX]
        note = f"shortened to fit: it has {len(first)} of its {len(members)} exceptions"
        members = [_portable(each, python, bytes_max // 2 // len(first)) for each in first]
        yield _Reduced(new, (kind, _shortened(error.message), members), {"__notes__": [note]})
        return
    slots = _surviving(_slots_of(error), python, bytes_max)
    yield _Reduced(_rebuilt, (kind, error.args, attributes), slots)
    message = (_shortened(_message_of(error), min(TEXT_BYTES_MAX, bytes_max // 2)),)
    yield _Reduced(_rebuilt, (kind, message, attributes), slots)
    yield _Reduced(_rebuilt, (kind, message, {}))


def _slots_of(error: BaseException) -> dict[str, Any]:
    """The attributes that `vars` does not list, such as `errno` and `filename`."""
    kind = type(error)
    names = (name for name in dir(kind) if not name.startswith("__"))
    slots = (name for name in names if isinstance(getattr(kind, name, None), MemberDescriptorType))
    return {name: value for name in slots if (value := getattr(error, name, None)) is not None}


def _facts(error: BaseException) -> object:
    """What a constructor may get wrong when it is called with the exception's `args`."""
    members = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
    return type(error), _message_of(error), getattr(error, "errno", None), [*map(_facts, members)]


def _message_of(error: BaseException) -> str:
    try:
        return str(error)
    except Exception:  # noqa: BLE001 (the user's `__str__`)
        return "<exception str() failed>"


def _surviving(values: dict[str, Any], python: str, bytes_max: int) -> dict[str, Any]:
    return dict(item for item in values.items() if _copied(item, python, bytes_max))


def _copied(value: object, python: str, bytes_max: int) -> Any:
    """The value as the client would get it; None if it cannot travel."""
    try:
        pickler = _Pickler(value, python)
        return _loads(*pickler.sections) if pickler.size <= bytes_max else None
    except Exception:  # noqa: BLE001 (the user's classes; the caller then tries with less)
        return None


def _shortened(text: str, bytes_max: int = TEXT_BYTES_MAX) -> str:
    data = text.encode(errors="backslashreplace")
    if len(data) > bytes_max:
        data = data[: bytes_max // 2] + b" ... " + data[-bytes_max // 2 :]
    return data.decode(errors="ignore")
