"""W3C trace context (https://www.w3.org/TR/trace-context/), as muster's messages carry it.

A *context* is one text: a `traceparent` of version 00, then a space and the `tracestate` if there
is one. "" means none. Calls, planned actions and jobs have it in an appended field, which an
earlier release skips. It is never a parameter: the ids that deduplicate calls and plans are digests
of the parameters, so a retry with a new span would be done twice.
"""

from __future__ import annotations

import re
from typing import Final

ID_CHARS: Final = 32
"""The hex digits of a W3C trace id."""

STATE_CHARS_MAX: Final = 512
STATE_MEMBERS_MAX: Final = 32
"""The standard asks to pass on so much of a `tracestate`, and allows so many members."""

_KNOWN_FLAGS: Final = 0x03
"""They say that the trace is sampled, and that its id is random. The others must be cleared."""

_PARENT: Final = re.compile(
    r"(?P<version>(?!ff)[0-9a-f]{2})-(?P<ids>(?!0{32})[0-9a-f]{32}-(?!0{16})[0-9a-f]{16})"
    r"-(?P<flags>[0-9a-f]{2})(?P<more>-[^,]*)?"
)
_MEMBER: Final = re.compile(r"([a-z0-9][a-z0-9_*/@-]{0,255})=[ -+\--<>-~]{1,256}")
_SPACE: Final = " \t"


def from_headers(traceparent: str, tracestate: str = "") -> str:
    """The context in these headers; "" if `traceparent` is malformed. The values of a repeated
    header are joined with commas."""
    found = _PARENT.fullmatch(traceparent.strip(_SPACE))
    if found is None or (found["more"] and found["version"] == "00"):
        return ""
    flags = int(found["flags"], 16) & _KNOWN_FLAGS
    return f"00-{found['ids']}-{flags:02x} {_valid_state(tracestate)}".rstrip()


def _valid_state(tracestate: str) -> str:
    """As many of the first members as fit; "" if any is malformed, or a key comes twice."""
    members = [member for each in tracestate.split(",") if (member := each.strip(_SPACE))]
    keys = {found[1] for member in members if (found := _MEMBER.fullmatch(member))}
    if len(keys) < len(members) or len(members) > STATE_MEMBERS_MAX:
        return ""
    while len(state := ",".join(members)) > STATE_CHARS_MAX:
        members.pop()
    return state


def headers(context: str) -> tuple[str, str]:
    """The `traceparent` and the `tracestate` of a context. Each may be ""."""
    traceparent, _, tracestate = context.partition(" ")
    return traceparent, tracestate


def checked(context: str) -> str:
    """A context from another process; "" if it is malformed."""
    return context and from_headers(*headers(context))


def w3c_id(context: str) -> str:
    """The id of a context's trace; "" without a context."""
    return context[3 : 3 + ID_CHARS]
