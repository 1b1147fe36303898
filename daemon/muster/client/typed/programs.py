"""The programs that the cluster runs: `cluster.programs`."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from typing import TYPE_CHECKING

from muster_protocol.control.bases import DoneResult
from muster_protocol.control.programs import (
    AgentsResult,
    BalanceResult,
    DataResult,
    DrainResult,
    EntriesResult,
    ExplainResult,
    MoveResult,
    MovesResult,
    NamesResult,
    OutputResult,
    ProgramLogItem,
    ProgramRow,
    ProgramsResult,
    PutResult,
    StateResult,
)
from muster_protocol.control.rollouts import HistoryResult
from muster_protocol.programs.records import Program

if TYPE_CHECKING:
    from muster.client.typed.transport import AsyncTransport


class AsyncPrograms:
    """`cluster.programs`: what `muster run`, `ps`, `stop` and the related commands do.

    Unlike those commands, a method returns as soon as the change is committed, before the hosts
    have acted. Poll `get` to see the effect. A change to a program that does not exist raises
    `NotFound`.
    """

    def __init__(self, client: AsyncTransport) -> None:
        self._client = client

    async def put(
        self,
        name: str,
        program: Program,
        *,
        secrets: Mapping[str, bytes] | None = None,
        code: bytes = b"",
        replace: bool = False,
        restart: bool = False,
        dry_run: bool = False,
    ) -> PutResult:
        """Declare the program `name`, which the cluster then keeps running. The result's `outcome`
        is "created", "changed", "restarted" or "unchanged".

            task = muster.Task(command=("/bin/sleep", "600"))
            await cluster.programs.put("sleeper", muster.Program(task=task), replace=True)

        - `secrets`: the contents of its secret files, by name.
        - `code`: for an agent, a zip file of its code.
        - `replace`: allow changing an existing program.
        - `restart`: restart it even if nothing has changed.
        - `dry_run`: only report what would change.

        Errors: Conflict if the program exists and `replace` is false; UsageError for an invalid
        declaration.
        """
        return await self._client.call(
            "programs.put",
            name=name,
            program=program,
            secrets=dict(secrets or {}),
            code=code,
            replace=replace,
            restart=restart,
            dry_run=dry_run,
        )

    async def list(self, name: str = "") -> ProgramsResult:
        """List all `programs` with their instances (`copies`), and the `hosts` that can run
        them. With a `name`, list only that program."""
        return await self._client.call("programs.list", name=name)

    async def get(self, name: str) -> ProgramRow | None:
        """Return a program with its `state` and instances (`copies`), or None if there is none."""
        result = await self.list(name)
        return next(iter(result.programs), None)

    async def agents(self, name: str, *, after: str = "") -> AgentsResult:
        """Return one page of the `agents` of a keyed class. Pass the result's `next` as `after` for
        the next page, until it is ""."""
        return await self._client.call("programs.agents", name=name, after=after)

    async def explain(self, name: str) -> ExplainResult:
        """Return each host's placement score for a program, or why it cannot run it."""
        return await self._client.call("programs.explain", name=name)

    async def stop(self, name: str) -> DoneResult:
        """Stop a program until `start`. Its declaration and its volume stay."""
        return await self._client.call("programs.stop", name=name)

    async def start(self, name: str) -> DoneResult:
        """Start a stopped program, or run a job once more."""
        return await self._client.call("programs.start", name=name)

    async def hold(self, name: str, *, is_held: bool = True) -> DoneResult:
        """Pause a program's schedule, or resume it with `is_held=False`."""
        return await self._client.call("programs.hold", name=name, is_held=is_held)

    async def restart(self, name: str, *, member: str = "") -> DoneResult:
        """Restart all instances of a program, or only this `member` of a group."""
        given = {"member": member} if member else {}  # an earlier release refuses this parameter
        return await self._client.call("programs.restart", name=name, **given)

    async def remove(self, name: str) -> DoneResult:
        """Stop a program and delete its declaration. An agent's state is deleted too; files on the
        hosts stay."""
        return await self._client.call("programs.remove", name=name)

    async def move(
        self, name: str, *, to: str = "", instance: str = "", copy: str = ""
    ) -> MoveResult:
        """Move a program to the host `to`, by default to the best other one. If it has several
        instances, `instance` says which. `copy` is an earlier name of `instance`."""
        return await self._client.call("programs.move", name=name, to=to, copy=instance or copy)

    async def moves(self, name: str = "") -> MovesResult:
        """List the current and recent moves of one program, or of all."""
        return await self._client.call("programs.moves", name=name)

    async def balance(self) -> BalanceResult:
        """Propose moves that would even out the hosts' load. Nothing moves until you call
        `move`."""
        return await self._client.call("programs.balance")

    async def names(self) -> NamesResult:
        """List the DNS names of all programs, with their addresses and ports."""
        return await self._client.call("programs.names")

    async def volumes(self, name: str = "") -> DataResult:
        """Describe the volume of one program, or of all, with the replica on each host."""
        return await self._client.call("programs.data", name=name)

    data = volumes

    async def sync_volume(self, name: str, *, within_s: float = 600.0) -> DoneResult:
        """Wait up to `within_s` seconds until another host has all that the program has written to
        its volume so far.

        Errors: Conflict if the volume is not replicated; TimedOut.
        """
        return await self._client.call("programs.sync", timeout_s=within_s, name=name)

    sync_data = sync_volume

    async def verify_volume(self, name: str, *, within_s: float = 3600.0) -> str:
        """Compare the replicas of a running program's volume with it now, and repair what differs.
        Returns a sentence that says what was found.

        Errors: Conflict if the program does not run, or has no replica; TimedOut.
        """
        done = await self._client.call("programs.verify", timeout_s=within_s, name=name)
        return str(done.message)

    verify_data = verify_volume

    async def use_replica(self, name: str, node: str) -> DoneResult:
        """Start a stopped program from the replica on the host `node`, even if another host has
        newer data. The program then lacks those newer changes."""
        return await self._client.call("programs.use", name=name, node=node)

    use_data = use_replica

    def logs(
        self,
        name: str,
        *,
        instance: str = "",
        last: int | None = 100,
        since: float = 0.0,
        follow: bool = False,
        copy: str = "",
        until: float = 0.0,
        grep: str = "",
    ) -> AsyncIterator[ProgramLogItem]:
        """Iterate over a program's output from all hosts. Each item has `text`, `node` and `wall`.

        - `instance`: only this instance. `copy` is its earlier name.
        - `last`: at most this many past lines; None for all.
        - `since`, `until`: only lines between these Unix times.
        - `grep`: only lines with this text.
        - `follow`: then wait for new lines, forever.
        """
        return self._client._items(
            "programs.logs",
            name=name,
            copy=instance or copy,
            last=100_000 if last is None else last,
            whole=last is None,
            since=since,
            until=until,
            grep=grep,
            follow=follow,
        )

    def trace(
        self, trace_id: str, *, name: str = "", last: int = 1_000
    ) -> AsyncIterator[ProgramLogItem]:
        """Iterate over the newest `last` lines with this id, as `muster logs --call` shows them.
        Each item also has its `program`. `name`: search only this program."""
        return self._client._items("programs.trace", call=trace_id, name=name, last=last)

    async def output(self, name: str, *, node: str, epoch: int, at: int = 0) -> OutputResult:
        """Return the next part of a job's raw output, from byte `at` on. Take `node` and `epoch`
        from its instance in `get`. The job may block until you read on.

        Errors: NotFound if the host does not have this output.
        """
        return await self._client.call("programs.output", name=name, node=node, epoch=epoch, at=at)

    async def state(self, name: str) -> StateResult:
        """Return an agent's saved `state`, its `size`, and its `planned` actions. For a keyed
        agent, `name` is like "cart/anna"."""
        return await self._client.call("programs.state", name=name)

    async def entries(self, name: str, *, prefix: str = "", after: str = "") -> EntriesResult:
        """Return one page of an agent's saved `entries` whose keys start with `prefix`. Pass the
        result's `next` as `after` for the next page, until it is ""."""
        return await self._client.call("programs.entries", name=name, prefix=prefix, after=after)

    async def reset(self, name: str) -> DoneResult:
        """Delete an agent's state, entries and planned actions. It starts again from its
        defaults."""
        return await self._client.call("programs.reset", name=name)

    async def history(self, name: str) -> HistoryResult:
        """Return a program's last five declarations, with who made them and how they ended."""
        return await self._client.call("programs.history", name=name)

    async def rollback(self, name: str, *, to: int = 0) -> DoneResult:
        """Return a program to its last good declaration, or to number `to` of its `history`. This
        does not wait until it runs.

        A volume stays as the newer version has left it. An agent returns to the state that it had
        with the previous code, which discards all later changes. Keyed agents keep their newest
        states.
        """
        return await self._client.call("programs.rollback", name=name, to=to)

    async def resume(self) -> DoneResult:
        """Let programs start again after the store was restored or recovered. First make sure that
        no host of the old cluster still runs them."""
        return await self._client.call("programs.resume")

    async def drain(self, node: str, *, until_boot: bool = False, vote: bool = True) -> DrainResult:
        """Move all programs away from the host `node`, and place none there until `undrain`.

        With `until_boot`, the drain ends when the host has rebooted. `vote=False` skips the vote in
        which other hosts can veto it, and does not count database servers.

        This returns once the drain is stored. If the result `is_checked`, the leader undoes the
        drain unless the databases commit without the host. `list().drains` shows the outcome.

        Errors: Conflict if a host rejects it.
        """
        return await self._client.call("hosts.drain", node=node, until_boot=until_boot, vote=vote)

    async def undrain(self, node: str) -> DoneResult:
        """Let a drained host run programs again."""
        return await self._client.call("hosts.undrain", node=node)
