"""Renders the reasons that have a code.

No decision of this release depends on these sentences. Releases up to 0.4.0 compare them, though,
so a test pins them for as long as such a release may be in a cluster.
"""

from __future__ import annotations

from typing import Final

from muster_protocol.programs.reasons import Cause, Code, Tagged

SENTENCES: Final = {
    Code.UNCHECKED: "it has not checked yet whether it can",
    Code.CHECK_HANGS: "the last check still hangs",
    Code.PULLING: "it pulls the image",
    Code.LOADING: "loading ({detail})",
    Code.BUILDING: "loading ({detail})",
    Code.BUILD_FAILED: "its packages cannot be installed: {error}",
    Code.FETCH_FAILED: "it cannot fetch {what}: {error}",
    Code.LOAD_BLOCKED: "it loads the new version once the running one has ended",
    Code.LOAD_TOO_SLOW: "its code was not loaded within {limit_s:.0f} s",
    Code.TOO_FEW_GPUS: "the host has {gpus}",
    Code.GPUS_BUSY: "its GPUs are in use",
    Code.GPUS_RESERVED: "its free GPUs are reserved for programs that come first",
    Code.PORT_TAKEN: "{program} has port {port} there",
    Code.STILL_LISTED: "it waits until {holder} on {host} has confirmed a newer list of backends",
    Code.PORT_BUSY: "{program} has not freed port {port} there yet",
    Code.NO_REPLICA: "it has no replica of its volume yet",
    Code.COPYING: "its data go there first{left}",
    Code.CONVERTING: "converting its volume ({detail})",
    Code.CANNOT_CONVERT: "its volume cannot be converted: {detail}",
    Code.REPLICA_CHANGED: "somebody has changed the replica: {path}",
    Code.OTHER_DIRECTORIES: "the program is about to get another directory",
    Code.UNRESPONSIVE: "musterd does not answer there",
    Code.HOST_STARTING: "waiting for muster-worker to start on {host}",
    Code.NO_HOST: "no host can run it",
    Code.NO_OTHER_HOST: "no other host can run it",
    Code.BACKOFF: "it starts again within {backoff_s:.0f} s",
    Code.GAVE_UP: "it failed {failures} times: see `muster logs`, then `muster restart`",
    Code.CHECKING: "the hosts check whether they can run it",
    Code.NEW_LEADER: "the new leader waits for the hosts to report",
    Code.FORMER_CLUSTER: "it starts when nothing of the former cluster can still run",
    Code.FENCING: "{host} is unresponsive, and is fenced before this starts elsewhere",
    Code.AWAITS_LAST_HOST: "it waits a moment for {host}, which may be about to return",
    Code.AWAITS_CHOSEN_HOST: "it waits for {host}, whose data somebody has chosen",
    Code.AWAITS_SNAPSHOT: (
        "it waits for {hosts}, which keeps the snapshot from before the new version"
    ),
    Code.GPU_QUEUED: "waiting for {gpus}{ahead}",
    Code.GPU_QUEUE_BLOCKED: "waiting for {gpus}, but services hold the GPUs",
    Code.GPUS_HELD: "it needs {gpus}, but other services hold the GPUs",
    Code.NO_SPARE: "no spare host is ready ({hosts})",
    Code.NOT_DUE: "the next run is not due yet",
    Code.RUNS_SKIPPED: "it still runs, so planned runs are left out",
    Code.NEXT_RUN_WAITS: "it still runs, and the next run waits for its end",
    Code.AWAITS_HEALTH: "waiting for its health check (so far: {detail})",
    Code.UNHEALTHY: "its health check fails: {detail}",
    Code.MEMBER_RESTARTS: "it restarts, because it {ending}",
    Code.AWAITS_RUN: (
        "it waits for a run; to end that: muster stop {detail} && muster start {detail}"
    ),
    Code.AWAITS_SWITCH: "it waits until its new version has got the traffic, or has failed",
    Code.AWAITS_START: (
        "the release waits until its good version has started; to skip that: muster restart "
        "{detail}"
    ),
    Code.AWAITS_MIGRATION: (
        "it waits for its running migration {member}; to interrupt that: muster stop {detail} && "
        "muster start {detail}"
    ),
    Code.MEMBER_DOWN: "{members}",
    Code.LOST_CHANGE: "{warning}",
    Code.PARKED_TURNS: "{problem}",
    Code.BLOCKED: "it does not answer: its {what} has run for {seconds} s",
    Code.NO_LINK: "the network interface with its address {detail} has no link",
    Code.HOST_LOST: "its host was dead, cut off or too busy",
    Code.RESULT_UNKNOWN: "it was running in the former cluster, so its result is unknown",
    Code.EVICTED: "the daemon or the disk of its host did not work",
    Code.LEASE_EXPIRED: "the cluster did not renew this host's lease",
    Code.SESSION_CLOSED: "the session of this host was closed",
    Code.TIME_LIMIT: "it ran for longer than its time limit of {limit_s:g} s",
    Code.UNIT_RETRIES: "it failed soon after its start",
    Code.LOAD_FAILED: "it did not load: {error}",
    Code.LOAD_CRASHED: "it did not load",
    Code.MOVED_BY_OPERATOR: "an operator moves it",
    Code.HOST_DRAINED: "its host is drained",
    Code.HOST_EXCLUDED: "it may not run there any more",
    Code.HOST_UNWELL: "its host is not well",
    Code.KEPT_FAILING: "it kept failing there",
    Code.SPREAD: "its agents are spread evenly over the hosts",
}


def say(code: Code, *, host: str = "", detail: str = "", **words: object) -> Tagged:
    """Make a reason. `host` and `detail` also go into its cause, and `words` only into its text."""
    text = SENTENCES[code].format(host=host, detail=detail, **words)
    return Tagged(Cause(code.value, host, detail), text)
