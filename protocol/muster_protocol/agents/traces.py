"""The id that a call shares with all that follows from it, and the tracebacks of its failure.

**The id** of a client's call is a digest of its session and number. So the client sends nothing, a
retry has the same id, and its daemon knows the id even if no reply comes. Calls between agents,
planned actions and jobs inherit it in an appended field, which an earlier release skips. It is
never a parameter: the ids that deduplicate these are digests of the parameters.

OpenTelemetry has ids of its own, which travel beside this one (`agents.trace_context`).

**Tracebacks.** Each agent through which an error passes adds its own. They stay separate, because
a caller gets only those of the programs whose logs it may read.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final, TypeVar

from muster_protocol.agents import trace_context
from muster_protocol.errors import MusterError, UsageError
from muster_protocol.programs.agent_names import KEY_BYTES_MAX

if TYPE_CHECKING:
    from traceback import TracebackException

ID_CHARS: Final = 16
_ID: Final = re.compile(rf"[0-9a-f]{{{ID_CHARS}}}\Z")

LABEL_END: Final = "\x1f"
"""Follows a label on its way to the log file, and in it. Keys and texts may look like labels."""

STORED_LABEL: Final = re.compile(
    rf"\[(?:key=([^{LABEL_END}]{{1,{KEY_BYTES_MAX}}}?))?"
    rf"(?: ?call=([0-9a-f]{{{ID_CHARS}}}))?\] "
    rf"([0-9a-f]{{{trace_context.ID_CHARS}}})?{LABEL_END}".encode()
)
"""A label, and the W3C trace id, which `muster logs` finds but does not print."""

TRACEBACK_BYTES_MAX: Final = 8 * 1024
TRACEBACKS_MAX: Final = 8
"""Some 50 frames for each agent, and 64 KiB for a reply. The logs have the rest."""

Tracebacks = Sequence[tuple[str, str]]
"""The name of each agent with its traceback. The one that has failed first comes first."""

E = TypeVar("E", bound=MusterError)


class RemoteTraceback(Exception):
    """The `__cause__` of an error from another process, so that Python prints its origin."""

    def __init__(self, text: str, tracebacks: Tracebacks = ()) -> None:
        super().__init__(text)
        self.tracebacks = tracebacks


def is_id(text: str) -> bool:
    """Whether this has the form of a trace id."""
    return _ID.match(text) is not None


def trace_id(inherited: str, origin: str) -> str:
    """The inherited id. If it is missing or malformed, a new one that follows from `origin`."""
    if inherited and is_id(inherited):
        return inherited
    return hashlib.blake2b(origin.encode(), digest_size=ID_CHARS // 2).hexdigest()


def of_request(session: str, request: int, inherited: str = "") -> str:
    """The id of the trace that this request of a session begins or continues."""
    return trace_id(inherited, f"{session}-{request}")


def label(key: str, id_: str) -> str:
    """The beginning of an agent's log line, such as `[key=anna call=5f0c…] `."""
    fields = [f"{name}={value}" for name, value in (("key", key), ("call", id_)) if value]
    return f"[{' '.join(fields)}] " if fields else ""


def as_text(tracebacks: Tracebacks) -> str:
    """The tracebacks for users."""
    return "\n\n".join(f"In {agent}:\n{text}" for agent, text in tracebacks)


def attach(error: E, id_: str, tracebacks: Tracebacks) -> E:
    """Add the id and the tracebacks to a caller's error."""
    error.trace_id = id_
    error.remote_traceback = as_text(tracebacks)
    if tracebacks or (id_ and not isinstance(error, UsageError)):  # no log has a wrong call
        hint = f"muster logs --call {id_}" if id_ else ""
        text = f"{hint}\n{error.remote_traceback}".rstrip()
        error.__cause__ = RemoteTraceback(text, tracebacks)
    return error


def format_error(error: BaseException) -> tuple[str, Tracebacks]:
    """The traceback of this process, and those of other agents that have led to it."""
    import traceback  # commands start faster without it

    summary = traceback.TracebackException.from_exception(error)
    remote = _detach_remote(error, summary)
    return "".join(summary.format()).rstrip(), remote


def _detach_remote(error: BaseException, summary: TracebackException) -> Tracebacks:
    """Take remote tracebacks out of the summary of an error, its causes and its members."""
    remote: list[tuple[str, str]] = []
    pending = [(error, summary)]
    while pending:
        error, summary = pending.pop()
        _trim(error, summary)
        if isinstance(error.__cause__, RemoteTraceback):
            remote += error.__cause__.tracebacks
            summary.__cause__ = None
        elif error.__cause__ is not None and summary.__cause__ is not None:
            pending.append((error.__cause__, summary.__cause__))
        elif not (error.__context__ is None or error.__suppress_context__) and summary.__context__:
            pending.append((error.__context__, summary.__context__))
        if isinstance(error, BaseExceptionGroup):
            pending += zip(error.exceptions, summary.exceptions or (), strict=False)
    return remote


def _trim(error: BaseException, summary: TracebackException) -> None:
    """Drop muster's frames before the user's code, and those that only pass a remote error on."""
    import traceback

    ours = ("muster.", "muster_protocol.", "outcome.")
    frames = traceback.walk_tb(error.__traceback__)
    modules = (frame.f_globals.get("__name__", "") for frame, _ in frames)
    if users := [at for at, module in enumerate(modules) if not module.startswith(ours)]:
        end = users[-1] + 1 if isinstance(error.__cause__, RemoteTraceback) else None
        summary.stack[:] = summary.stack[users[0] : end]


def shortened(text: str, bytes_max: int) -> str:
    """Cut the middle out of a long traceback. It may quote a file name that is not UTF-8."""
    data = text.encode(errors="backslashreplace")
    if len(data) > bytes_max:
        gap = b"\n  [...]\n"
        half = (bytes_max - len(gap)) // 2
        data = data[:half] + gap + data[-half:] if half > 0 else b""
    return data.decode(errors="ignore")
