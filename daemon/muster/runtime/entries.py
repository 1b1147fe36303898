"""The entries of an agent, as its actions see them: `self.entries`.

    self.entries["2026/7"] = "tea"
    item = self.entries["2026/7"]

Each value is encoded when it is set, and decoded when it is read. So a value that was read is a
copy: to change it, set it again.
"""

from __future__ import annotations

from collections.abc import Iterator, MutableMapping
from typing import Any

import msgspec

from muster_protocol.agents.entries import Entries
from muster_protocol.base.wire.framing import encoded
from muster_protocol.errors import Refused
from muster_protocol.programs.agent_names import check_key


class AgentEntries(MutableMapping[str, Any]):
    """The entries of one agent, decoded."""

    def __init__(self, kind: Any = Any, encoded: Entries | None = None, why_not: str = "") -> None:
        """`kind`: the type of the values. `why_not`: why nobody may change them; "" if one may."""
        self.kind = kind
        self.encoded = Entries() if encoded is None else encoded
        self.why_not = why_not
        self.stores_traces = False
        """As in `AgentOpened`, for jobs and planned actions."""
        self._decoder = msgspec.msgpack.Decoder(kind)

    def read_only(self, why_not: str) -> AgentEntries:
        """The same entries for somebody who may not change them."""
        return AgentEntries(self.kind, self.encoded, why_not)

    def fork(self) -> AgentEntries:
        """An independent copy."""
        return AgentEntries(self.kind, self.encoded.fork(), self.why_not)

    def __getitem__(self, key: str) -> Any:
        return self._decoder.decode(self.encoded[key])

    def __setitem__(self, key: str, value: Any) -> None:
        """Errors: Refused; UsageError if no entry can have this key."""
        self._check_change()
        check_key(key)
        data = encoded(value, f"the entry {key}")
        self._decoder.decode(data)  # with a wrong type, nobody could read it
        self.encoded[key] = data

    def __delitem__(self, key: str) -> None:
        """Errors: Refused; KeyError if there is none."""
        self._check_change()
        del self.encoded[key]

    def _check_change(self) -> None:
        if self.why_not:
            raise Refused("unsupported", self.why_not)

    def __contains__(self, key: object) -> bool:
        return key in self.encoded

    def __iter__(self) -> Iterator[str]:
        return iter(self.encoded)

    def __len__(self) -> int:
        return len(self.encoded)
