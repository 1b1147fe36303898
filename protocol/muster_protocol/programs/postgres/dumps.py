"""Turns the SQL of `pg_dump` into a script for psql that loads all of it or nothing.

The script is one transaction, in which the database's owner is a superuser, because a dump also
changes extensions. Its `COMMIT` comes only after the dump's last line. A dump may not end the
transaction itself: the commits around its large objects are left out, and any other commit fails
on a deferred constraint that only the script's own ending satisfies.

The owner gets all objects. The statements that create the old database are left out, and its
settings go to the new one. Each statement keeps its line number, for psql's errors.

Rejected: loading into a second database, and renaming that. A crash would leave it behind.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Final

from muster_protocol.errors import LocalError

BEGINNING: Final = """
SET ROLE NONE;
SET search_path = '';
SET default_transaction_read_only = on;
SET lock_timeout = '5s';
SET statement_timeout = 0;
SET idle_in_transaction_session_timeout = 0;
SELECT set_config(name, '1s', false) FROM pg_settings
    WHERE name = 'client_connection_check_interval';
BEGIN READ WRITE;
DO $$ BEGIN
    PERFORM pg_advisory_xact_lock(hashtext('muster postgres load'));
EXCEPTION WHEN lock_not_available THEN
    RAISE 'another load into this database is running';
END $$;
CREATE TEMPORARY TABLE muster_load (n int CONSTRAINT a_dump_must_not_commit UNIQUE DEFERRABLE
    INITIALLY DEFERRED);
INSERT INTO muster_load VALUES (1), (1);
ALTER ROLE "{owner}" SUPERUSER;
SET ROLE "{owner}";
"""
"""After a `ROLLBACK` in the dump, the session could write nothing."""

_ENDING: Final = b"""
SET ROLE NONE;
DELETE FROM pg_temp.muster_load;
ALTER ROLE "%(owner)b" NOSUPERUSER;
DO $$ DECLARE found text; BEGIN
    SELECT min(oid::regclass::text) INTO found FROM pg_class
        WHERE relrowsecurity AND NOT relforcerowsecurity AND relowner = '"%(owner)b"'::regrole;
    IF found IS NOT NULL THEN RAISE WARNING
        '%(owner)b owns all tables, so the row security of %% and its like does not bind it', found;
    END IF;
    FOR found IN SELECT oid::regclass FROM pg_class WHERE (relpersistence, relkind) = ('u', 'r')
    LOOP
        RAISE WARNING 'each failover empties the unlogged table %%: to keep its rows, use '
            'ALTER TABLE ... SET LOGGED', found;
    END LOOP;
    FOR found IN SELECT setting FROM pg_db_role_setting, unnest(setconfig) setting, pg_database d
        WHERE setdatabase = d.oid AND datname = current_database()
        AND setting ~ '^(default_transaction_read_only=(?!off|false)|role=)'
    LOOP
        RAISE WARNING 'the setting %% of the old database may keep the application from writing: '
            'see ALTER DATABASE ... RESET', found;
    END LOOP;
    FOR found IN SELECT evtname FROM pg_event_trigger WHERE evtowner = '"%(owner)b"'::regrole LOOP
        RAISE WARNING 'the event trigger %% lets %(owner)b run code as any user who changes this '
            'database, also as postgres: drop it if you do not need it', found;
    END LOOP;
END $$;
COMMIT;
"""

_AS_EXTENSION_OWNER: Final = (
    b"SET ROLE NONE; ALTER ROLE %(owner)b NOSUPERUSER; DO $$ BEGIN IF EXISTS (SELECT FROM "
    b"pg_catalog.pg_available_extension_versions WHERE trusted AND name = '%(name)b') THEN "
    b"SET ROLE %(owner)b; END IF; END $$; %(statement)b "
    b"SET ROLE NONE; ALTER ROLE %(owner)b SUPERUSER; SET ROLE %(owner)b;\n"
)
"""An untrusted extension's owner may call its functions, such as those that read files. A
superuser would also own the C functions of a trusted one."""

_KEEP_SYNCHRONOUS: Final = (
    b"DO $$ BEGIN RAISE WARNING 'the setting synchronous_commit is left out, because a failover "
    b"would lose commits'; END $$;\n"
)

_CHECK_LOCALE: Final = (
    b"DO $$ BEGIN IF EXISTS (SELECT FROM pg_database d WHERE datname = current_database() AND "
    b"datcollate ~ '^(C|POSIX)' AND NOT to_jsonb(d) @> '{\"datlocprovider\": \"i\"}') THEN RAISE "
    b"WARNING 'the old database sorted text as in %b, but this one sorts by code point: see "
    b"muster postgres add --locale'; END IF; END $$;\n"
)

_HEADER: Final = b"-- PostgreSQL database dump"
_TRAILER: Final = b"-- PostgreSQL database dump complete"
_CLUSTER_HEADER: Final = b"-- PostgreSQL database cluster dump"
_BYTE_ORDER_MARK: Final = b"\xef\xbb\xbf"

_NAME: Final = rb'(?:(?:"[^"]*")+|[\w$\x80-\xff]+)'


def _pattern(*alternatives: bytes) -> re.Pattern[bytes]:
    return re.compile(b"|".join(alternatives).replace(b"NAME", _NAME), re.DOTALL)


_LEFT_OUT: Final = _pattern(
    rb"(BEGIN|COMMIT);\s*\Z",
    rb"\\(connect|encoding|restrict|unrestrict) ",
    rb"(RE)?SET SESSION AUTHORIZATION\b",
    rb"DROP DATABASE ",
    rb"(GRANT|REVOKE) [A-Z, ]+ ON DATABASE ",
)
_CREATE_DATABASE: Final = _pattern(rb"CREATE DATABASE (NAME)")
_LANGUAGE: Final = _pattern(rb"(?:LOCALE|LC_COLLATE) = '(?!C[.']|POSIX)([\w.@-]+)'")
_OWNER: Final = _pattern(rb"ALTER .* OWNER TO (NAME);\s*\Z")
_ASYNCHRONOUS: Final = _pattern(
    rb"""ALTER (ROLE NAME IN )?DATABASE NAME SET "?synchronous_commit"? TO '(?!on'|remote_apply')"""
)
_DEFAULT_PRIVILEGES: Final = _pattern(rb"ALTER DEFAULT PRIVILEGES FOR ROLE (NAME)")
_OF_DATABASE: Final = _pattern(rb"(ALTER|COMMENT ON) DATABASE NAME")
_OF_ROLE: Final = _pattern(rb"ALTER ROLE (NAME) IN DATABASE NAME")
_EXTENSION: Final = _pattern(rb'CREATE EXTENSION (?:IF NOT EXISTS )?"?([\w-]+)')
_PRIVILEGES: Final = _pattern(rb"(GRANT|REVOKE|ALTER DEFAULT PRIVILEGES) ")
_MAY_BE_NEEDLESS: Final = _pattern(
    rb"DROP ",
    rb"ALTER (FOREIGN )?TABLE (IF EXISTS )?(ONLY )?NAME\.NAME (ALTER COLUMN NAME )?DROP ",
    rb'CREATE SCHEMA "?public"?;',
    rb"SET transaction_timeout ",
)
"""`--clean` drops what an empty database lacks, and a newer pg_dump knows more settings."""

_IF_ROLE_IS_MISSING: Final = b"undefined_object THEN RAISE WARNING '%, so its %', SQLERRM, "
_IF_NEEDLESS: Final = (
    b"undefined_object OR undefined_table OR undefined_function OR invalid_schema_name "
    b"OR duplicate_schema THEN NULL"
)

_COPY: Final = _pattern(rb"COPY .* FROM stdin;\s*\Z")
_END_OF_ROWS: Final = (b"\\.\n", b"\\.\r\n")
_OPENING: Final = _pattern(
    rb"""--|/\*|['"\\]""",
    rb"(?<![\w$\x80-\xff])(?:[eE]'|\$(?:[A-Za-z_\x80-\xff][\w\x80-\xff]*)?\$)",
)
_ESCAPED_STRING: Final = _pattern(rb"[^'\\]*(?:(?:\\.|'')[^'\\]*)*'(?!')")
_CLOSING: Final = {b"/*": b"*/"}


class DumpScript:
    """The script for one dump. It follows `BEGINNING` in the same session."""

    def __init__(self, owner: str) -> None:
        """`owner`: the name of the database and of its owner, which needs no escaping."""
        self._owner = owner.encode()
        self._old_owners: set[bytes] = set()
        self._has_standard_strings = True
        self.has_settings = False
        """Whether the dump describes its database. Plain ones do so only with `--create`."""

    def pieces(self, dump: Iterable[bytes]) -> Iterator[bytes]:
        """The script for these lines. Errors: LocalError, always before the `COMMIT`."""
        lines = iter(dump)
        has_begun = False
        is_complete = False
        for line in lines:
            text = line.removeprefix(_BYTE_ORDER_MARK).strip()
            if text == _CLUSTER_HEADER:
                raise LocalError("this is the output of pg_dumpall: dump one database with pg_dump")
            has_begun |= text == _HEADER
            is_complete |= text == _TRAILER
            if not text or text.startswith(b"--"):
                yield b"\n"
                continue
            if not has_begun:
                break
            statement = line
            if not line.startswith(b"\\"):
                statement = self._statement(line, lines)
                is_complete = False
            yield self._rewritten(statement)
            if _COPY.match(statement):
                yield from _rows(lines)
        if not has_begun:
            raise LocalError("this is no output of pg_dump")
        if not is_complete:
            raise LocalError("the dump is cut off: it lacks the last lines that pg_dump writes")
        yield _ENDING % {b"owner": self._owner}

    def _statement(self, line: bytes, following: Iterator[bytes]) -> bytes:
        """The lines up to the first that ends with a semicolon outside of all quotes."""
        lines = []
        quote = b""
        while line:
            lines.append(line)
            quote, rest = self._scan(line, quote)
            if not quote and rest.rstrip().endswith(b";"):
                return b"".join(lines)
            line = next(following, b"")
        raise LocalError("the dump is cut off within a statement")

    def _scan(self, line: bytes, quote: bytes) -> tuple[bytes, bytes]:
        """Returns the quote that is open at the line's end, and the SQL after the last quote."""
        at = 0
        while True:
            if quote and (at := self._end_of(quote, line, at)) < 0:
                return quote, b""
            if (opening := _OPENING.search(line, at)) is None:
                return b"", line[at:]
            quote = opening[0]
            if quote == b"--":
                return b"", line[at : opening.start()]
            if quote == b"\\":
                raise _foreign_command(line[opening.start() :])
            at = opening.end()

    def _end_of(self, quote: bytes, line: bytes, at: int) -> int:
        """The position after the closing quote; -1 if that is in a later line."""
        if quote.lower() == b"e'" or (quote == b"'" and not self._has_standard_strings):
            closed = _ESCAPED_STRING.match(line, at)
            return closed.end() if closed else -1
        closing = _CLOSING.get(quote, quote)
        found = line.find(closing, at)
        return found + len(closing) if found >= 0 else -1

    def _rewritten(self, statement: bytes) -> bytes:
        """Errors: LocalError."""
        if statement.startswith(b"SET standard_conforming_strings "):
            self._has_standard_strings = b"off" not in statement
        if created := _CREATE_DATABASE.match(statement):
            self.has_settings = True
            self._old_owners = {created[1]}  # with `--no-owner`, the dump names no other
            language = _LANGUAGE.search(statement)
            return _CHECK_LOCALE % language[1] if language else b"\n"
        if found := _OWNER.match(statement):
            self._old_owners.add(found[1])
        if found or _LEFT_OUT.match(statement):
            return b"\n" * statement.count(b"\n")
        if statement.startswith(b"\\"):
            raise _foreign_command(statement)
        return self._setting(statement) or self._object(statement)

    def _setting(self, statement: bytes) -> bytes:
        """A setting of the old database, for the new one. Empty for another statement."""
        owner = b'"%b"' % self._owner
        if _ASYNCHRONOUS.match(statement):
            return _KEEP_SYNCHRONOUS
        if found := _OF_DATABASE.match(statement):
            return b"%b DATABASE %b%b" % (found[1], owner, statement[found.end() :])
        if found := _OF_ROLE.match(statement):
            role = owner if found[1] in self._old_owners else found[1]
            setting = b"ALTER ROLE %b IN DATABASE %b%b" % (role, owner, statement[found.end() :])
            return _tolerating(setting, _IF_ROLE_IS_MISSING + b"'settings are left out'")
        return b""

    def _object(self, statement: bytes) -> bytes:
        owner = b'"%b"' % self._owner
        if found := _EXTENSION.match(statement):
            parts = {b"owner": owner, b"name": found[1], b"statement": statement.rstrip()}
            return _AS_EXTENSION_OWNER % parts
        if (found := _DEFAULT_PRIVILEGES.match(statement)) and found[1] in self._old_owners:
            statement = statement[: found.start(1)] + owner + statement[found.end() :]
        if _PRIVILEGES.match(statement):
            return _tolerating(statement, _IF_ROLE_IS_MISSING + b"'privileges are left out'")
        if statement.startswith(b"SELECT pg_catalog.lo_unlink("):
            return _tolerating(b"PERFORM" + statement.removeprefix(b"SELECT"), _IF_NEEDLESS)
        if _MAY_BE_NEEDLESS.match(statement):
            return _tolerating(statement, _IF_NEEDLESS)
        return statement


def _rows(lines: Iterator[bytes]) -> Iterator[bytes]:
    """The data of a `COPY`, with the line that ends them."""
    for line in lines:
        yield line
        if line in _END_OF_ROWS:
            return


def _tolerating(statement: bytes, handler: bytes) -> bytes:
    """The statement with a handler of PL/pgSQL for some errors."""
    tag = b"$muster$"
    while tag[:-1] in statement:
        tag = tag[:-1] + b"_$"
    return b"DO %b BEGIN %b EXCEPTION WHEN %b; END %b;\n" % (tag, statement.rstrip(), handler, tag)


def _foreign_command(text: bytes) -> LocalError:
    command = text.split()[0][:20].decode(errors="replace")
    return LocalError(f"the dump has a command for psql that pg_dump does not write: {command}")
