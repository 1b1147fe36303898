"""Lists the used space of the store by program and by key, without reading any entry."""

from __future__ import annotations

from typing import Final

from muster.agents.stored.access import AgentStore
from muster_protocol.agents.planned import planned_in, problem
from muster_protocol.agents.state import IMPORTING, SavedState, SavedTimer
from muster_protocol.base.wire.framing import Decoder, encode
from muster_protocol.control.programs import AgentRow, AgentsParams, AgentsResult
from muster_protocol.control.states import ProgramUsage, UsageResult
from muster_protocol.programs.agent_names import called_name, full_name, key_of
from muster_protocol.programs.records import STATES, Program
from muster_protocol.programs.stored_tasks import STORED_TASKS
from muster_protocol.store import commands
from muster_protocol.store.deletions import TASKS
from muster_protocol.store.usage import summary_of

INCOMPLETE: Final = "its data are incomplete: import it again, or reset it"

_TIMERS: Final[Decoder[tuple[SavedTimer, ...]]] = Decoder(tuple[SavedTimer, ...])


async def usage(store: AgentStore) -> UsageResult:
    """The sizes of all programs, including those that are being removed."""
    measured = await store.execute(commands.Measure())
    assert isinstance(measured, commands.Measured), "a read always succeeds"
    tasks = {
        each.key.removeprefix(TASKS): STORED_TASKS.decode(each.value).kind
        for each in (await store.listing(TASKS)).entries
    }
    rows = [
        ProgramUsage(
            name=name,
            stored_bytes=measured.programs.get(name, 0),
            quota_bytes=measured.quotas.get(name, 0),
            task=tasks.get(name, ""),
            is_declared=name not in measured.undeclared and tasks.get(name) != "removal",
        )
        for name in {**measured.programs, **measured.quotas, **tasks}
    ]
    rows.sort(key=lambda row: (-row.stored_bytes, row.name))
    return UsageResult(
        programs=rows, store_bytes=measured.store_bytes, store_bytes_max=measured.store_bytes_max
    )


async def agents(
    store: AgentStore, params: AgentsParams, *, has_summaries: bool = True
) -> AgentsResult:
    """One page of a class's agents. A cluster without summaries does not know their entries."""
    program, _ = await store.keyed_class(params.name)
    wanted = page_of(program, params)
    if has_summaries:
        page = await store.summaries(wanted)
    else:
        listed = await store.execute(commands.List(STATES + wanted.prefix, STATES + wanted.after))
        assert isinstance(listed, commands.Done), "a listing always succeeds"
        summaries = tuple(map(summary_of, listed.entries))
        page = commands.Summarized(listed.revision, summaries, listed.more)
    shown = (each for each in page.agents if each.code == IMPORTING or not each.is_blank)
    rows = [_row(each, program, has_summaries) for each in shown]
    return AgentsResult(agents=rows, next=next_key(page))


def page_of(program: Program, params: AgentsParams) -> commands.Summarize:
    """The read of the page that a client asks for. Errors: UsageError."""
    after = full_name(program, f"{params.name}/{params.after}", {}) if params.after else ""
    return commands.Summarize(f"{params.name}/", after)


def next_key(page: commands.Summarized) -> str:
    """The key after which the next page begins; "" if there is none."""
    return key_of(page.agents[-1].agent) if page.more else ""


def _row(summary: commands.AgentSummary, program: Program, has_sizes: bool) -> AgentRow:
    assert program.task.agent is not None, "it has keys"
    timers = summary.timers or encode(())
    planned = planned_in(called_name(summary.agent), SavedState(0, "", b"", _TIMERS.decode(timers)))
    is_incomplete = summary.code == IMPORTING
    is_current = is_incomplete or summary.code == program.task.agent.identity
    return AgentRow(
        key=key_of(summary.agent),
        wall=summary.wall,
        size=summary.state_bytes + len(timers),
        trouble=INCOMPLETE if is_incomplete else problem(planned),
        entries=summary.entries if has_sizes else None,
        stored_bytes=summary.stored_bytes if has_sizes else None,
        is_outdated=bool(summary.state_bytes) and not is_current,
        is_incomplete=is_incomplete,
    )
