"""Takes an agent's label (`traces.label`) out of a log line, whose text programs may parse.

The worker does that, and the daemon for a worker of an earlier release.
"""

from __future__ import annotations

from msgspec.structs import replace

from muster_protocol.agents.traces import LABEL_END, STORED_LABEL
from muster_protocol.worker.messages import LogLine


def unlabelled(line: LogLine) -> LogLine:
    """The line with its label in the fields `key`, `trace_id` and `w3c_trace_id`."""
    if LABEL_END not in line.text or not (label := STORED_LABEL.match(line.text.encode())):
        return line
    key, trace_id, w3c_id = (field.decode() for field in label.groups(b""))
    text = line.text.partition(LABEL_END)[2]
    return replace(line, text=text, key=key, trace_id=trace_id, w3c_trace_id=w3c_id)
