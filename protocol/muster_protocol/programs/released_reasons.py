"""Finds the codes in the texts of releases up to 0.4.0. No other module parses a reason.

A text comes without its cause if such a release has written or relayed it, or if it was stored
before version 6. Each kind of field has its own patterns, and the first match counts. They are
a frozen copy of the released wording: do not change them with `wording`, and add no new reasons.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Final

from muster_protocol.programs.reasons import Cause, Code, Reason, Tagged

_COPYING: Final = r"its data go there first(: (?P<detail>[\d.,]+ \w+))?.*"

OF_HOST: Final = {
    "it pulls the image": Code.PULLING,
    r"loading \((?P<detail>.*installing packages.*?)\)?": Code.BUILDING,
    r"loading \((?P<detail>.*)\)": Code.LOADING,
    "its packages cannot be installed.*": Code.BUILD_FAILED,
    "it loads the new version once the running one has ended": Code.LOAD_BLOCKED,
    "its code was not loaded within 10 s": Code.LOAD_TOO_SLOW,
    "it has not checked yet whether it can": Code.UNCHECKED,
    ".*the last check still hangs.*": Code.CHECK_HANGS,
    f".*{_COPYING}": Code.COPYING,
    "it has no replica of its volume yet": Code.NO_REPLICA,
    "it waits for .*, whose data somebody has chosen": Code.AWAITS_CHOSEN_HOST,
    ".*which keeps the snapshot from before the new version": Code.AWAITS_SNAPSHOT,
    "its GPUs are in use": Code.GPUS_BUSY,
    "its free GPUs are reserved for programs that come first": Code.GPUS_RESERVED,
    r".*the host has (no|only \d+) GPU.*": Code.TOO_FEW_GPUS,
    "musterd does not answer there": Code.UNRESPONSIVE,
}
OF_NOTE: Final = {
    r"waiting for its health check \(so far: (?P<detail>.*)\)": Code.AWAITS_HEALTH,
    "its health check fails: (?P<detail>.*)": Code.UNHEALTHY,
    # Some releases put "it cannot move" or "no host can run it" in front of progress.
    ".*it pulls the image.*": Code.PULLING,
    "loading .*installing packages.*": Code.BUILDING,
    "loading .*": Code.LOADING,
    ".*it loads the new version once the running one has ended.*": Code.LOAD_BLOCKED,
    "the hosts check whether they can run it.*": Code.CHECKING,
    "the new leader waits for the hosts to report": Code.NEW_LEADER,
    "it starts when nothing of the former cluster can still run": Code.FORMER_CLUSTER,
    ".*is unresponsive, and is fenced before this starts elsewhere": Code.FENCING,
    ".*it has not checked yet whether it can.*": Code.UNCHECKED,
    rf"(?!no )(.*?[\s(])??(?P<host>[^\s(]+): {_COPYING}": Code.COPYING,
    r"it cannot move to (?P<host>\S+): it has no replica of its volume yet": Code.COPYING,
    r"waiting for (a|\d+) free GPU.*services hold the GPUs": Code.GPU_QUEUE_BLOCKED,
    r"waiting for (a|\d+) free GPU.*": Code.GPU_QUEUED,
    ".*services hold the GPUs": Code.GPUS_HELD,
    "no spare host is ready(?!.*installing packages).*": Code.NO_SPARE,
    "the next run is not due yet": Code.NOT_DUE,
    "it still runs, so planned runs are left out": Code.RUNS_SKIPPED,
    "it still runs, and the next run waits for its end": Code.NEXT_RUN_WAITS,
    **OF_HOST,
}
OF_RECEIVER: Final = {
    "somebody has changed the replica.*": Code.REPLICA_CHANGED,
    "the program is about to get another directory": Code.OTHER_DIRECTORIES,
}
OF_AGENT: Final = {".*is async, so its change of the state is lost.*": Code.LOST_CHANGE}
OF_PROBLEM: Final = {
    "loading .*": Code.LOADING,
    "it does not answer: its .* has run for .*": Code.BLOCKED,
    ".*it restarts, because it.*": Code.MEMBER_RESTARTS,
    **OF_AGENT,
}
OF_END: Final = {
    "its host was dead, cut off or too busy": Code.HOST_LOST,
    "the cluster did not renew this host's lease": Code.LEASE_EXPIRED,
    "the session of this host was closed": Code.SESSION_CLOSED,
    "it did not load": Code.LOAD_CRASHED,
    "([^:]*: )?(it did not load(: .*)?|loading .*)": Code.LOAD_FAILED,
}


def link_warning(warnings: Iterable[str]) -> str:
    """`DataRow.outside`, from the warnings of a daemon that lacks that field."""
    return next((each for each in warnings if each.startswith("the link ")), "")


def failed_hosts(failure: str) -> list[str]:
    """`DataRow.failed_on`, from the text of a daemon or a leader that lacks that field."""
    return re.findall(r"(?:^|; )(\S+): ", failure)


def received(text: str, cause: Cause | None, patterns: Mapping[str, Code]) -> Reason:
    """The reason in a message or a record. Its text is parsed only if it has no cause."""
    if not text:
        return ""
    if cause is not None:
        return text if cause.code == Code.OTHER else Tagged(cause, text)
    for pattern, code in patterns.items():
        if match := re.fullmatch(pattern, text, re.DOTALL):
            return Tagged(Cause(code.value, **match.groupdict("")), text)
    return text
