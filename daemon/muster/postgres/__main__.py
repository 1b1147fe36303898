"""The processes that run as a database's user, in the environment of `postgres_command`."""

from __future__ import annotations

import os
import sys

from muster.postgres.server import copies
from muster.postgres.server.host_check import lacks
from muster.postgres.server.place import Place
from muster_protocol.errors import MusterError, UsageError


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
        case _:
            raise UsageError("only muster-worker starts this: see muster postgres --help")
    return ""


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]) or 0)
    except (MusterError, OSError) as error:
        sys.exit(str(error))
