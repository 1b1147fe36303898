"""The control method that adds or drops `--everywhere`. `programs.conversions` has its record."""

from __future__ import annotations

from msgspec.structs import replace

from muster.control.requests import Caller
from muster.scheduler.handlers.declarations import DeclarationHandlers
from muster.scheduler.handlers.leader import LeaderHandlers
from muster.scheduler.handlers.versions import Versions
from muster.store.handlers.stored_records import NEW, StoredRecords, as_error, require_feature
from muster_protocol.base import features
from muster_protocol.control.routes import ConvertParams, ConvertResult
from muster_protocol.errors import Refused
from muster_protocol.programs import conversions as c
from muster_protocol.programs.history import Declaration
from muster_protocol.programs.records import Program, record_bytes
from muster_protocol.store.commands import Condition, Put, Transacted, Transaction


class _Staged(Versions):
    """Keeps a declaration for the conversion, in place of putting it in force."""

    after: Program | None = None
    transaction = Transaction(())

    async def store(self, program: Program, declaration: Declaration | None = None) -> bool:
        self.after = program
        self.transaction = await self.without_program(declaration)
        return True


class ConversionHandlers(LeaderHandlers):
    """Answers requests to convert the ingress, on one node."""

    async def ingress_convert(self, params: ConvertParams, caller: Caller) -> ConvertResult:
        await require_feature(self._node, features.CONVERSIONS, "adding or dropping --everywhere")
        records = StoredRecords(self._node)
        entry = await records.read(c.CONVERSION)
        if entry is not None and c.CONVERSION_RECORDS.decode(entry.value).wanted:
            raise Refused("conflict", "another conversion of the ingress is under way")
        staged = {name: _Staged(self._node, records, name) for name in c.PARTS}
        present = {name: x for name, each in staged.items() if (x := await each.read())}
        parts = c.parts_of(present)
        c.check_conversion(present, {each.name: each.program for each in params.declarations})
        retained = {name: await each.retained() for name, each in staged.items()}
        declarations = DeclarationHandlers(self._node, self._audit)
        wanted = {}
        for part in params.declarations:
            versions = staged[part.name]
            request = replace(part, takes_address=True, dry_run=False)
            await declarations.put(request, caller, records, versions)
            wanted[part.name] = versions.after or parts[part.name]
        conversion = c.Conversion(wanted=wanted, earlier=parts, numbers=c.numbers_of(parts))
        conditions = [Condition(c.CONVERSION, "revision", "=", entry.revision if entry else NEW)]
        conditions += (x for each in staged.values() for x in each.transaction.conditions)
        changes = [x for each in staged.values() for x in each.transaction.then]
        changes.append(Put(c.CONVERSION, record_bytes(conversion)))
        result = await records.execute(Transaction(tuple(conditions), tuple(changes)))
        if not isinstance(result, Transacted):
            raise as_error(result, c.CONVERSION)
        if not result.succeeded:
            raise Refused("conflict", "the ingress was changed meanwhile: try again")
        for name, versions in staged.items():
            await versions.delete_unused(retained[name])
        return ConvertResult(numbers={name: each.number for name, each in wanted.items()})
