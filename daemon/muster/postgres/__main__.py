"""The processes that run as a database's user, in the environment of `postgres_command`."""

from __future__ import annotations

import os
import sys

import msgspec

from muster.postgres.server import copies
from muster.postgres.server.host_check import lacks
from muster.postgres.server.place import Place
from muster_protocol.errors import MusterError, UsageError
from muster_protocol.programs.postgres.restores import Request


def main(arguments: list[str]) -> str:
    """Returns the reason for a failure, or ""."""
    os.umask(0o077)
    place = Place(os.environ)
    match arguments:
        case ["serve"]:
            from muster.postgres.server.supervisor import Supervisor

            Supervisor(place).run()
        case ["check", host]:
            return "; ".join(lacks(place, host))
        case ["clone", *options]:
            copies.clone(place, options)
        case ["backup"]:
            copies.write_backup()
        case ["unpack"]:
            copies.unpack_backup(place)
        case ["load", database]:
            from muster.postgres.server import loading

            sys.stdout.writelines(
                f"{each}\n" for each in loading.load(database, sys.stdin.fileno())
            )
        case ["probe" | "create-stanza" as verb]:
            from muster.postgres.server.repository_check import probe

            repository = _request().repository
            assert repository is not None
            found = probe(place, repository, creates=verb == "create-stanza")
            sys.stdout.buffer.write(msgspec.json.encode(found))
        case ["restore"]:
            from muster.postgres.server.restoring import restore

            restore(place, _request())
        case ["take-restored"]:
            from muster.postgres.server.scratch import Scratch

            copies.take_in(place, Scratch(place).restored)
        case _:
            raise UsageError("only muster-worker starts this: see muster postgres --help")
    return ""


def _request() -> Request:
    """Without a buffer, the rest of the input is left for tar."""
    with open(sys.stdin.fileno(), "rb", buffering=0, closefd=False) as source:
        return msgspec.json.decode(source.readline(), type=Request)


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]) or 0)
    except (MusterError, OSError) as error:
        sys.exit(str(error))
