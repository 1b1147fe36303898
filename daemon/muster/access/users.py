"""The users of this host: their names for the history, and which of them have privileges."""

from __future__ import annotations

import contextlib
import functools
import grp
import os
import pwd
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from muster.context import HostContext
from muster.control.requests import Caller
from muster_protocol.access.rights import ADMIN, Grant, Rights
from muster_protocol.access.table import AccessTable
from muster_protocol.errors import LocalError

SYSTEMD: Final = Path("/run/systemd/system")
"""Exists if systemd runs this host."""

SYSTEMD_TIMEOUT_S: Final = 5.0

NO_LOGIN: Final = 2**32 - 1
"""The login uid of a process that no login has started."""


async def actor(node: HostContext, caller: Caller, *, through_sudo: bool = True) -> str:
    """Who acts, for a history: a user's name, or such as "token ci". `through_sudo`: for root, the
    user who has logged in."""
    if caller.kind != "user":
        return caller.who
    look_up = functools.partial(_user_name, caller, through_sudo=through_sudo)
    return await node.world.offload.run(look_up, kind="user")


def _user_name(caller: Caller, *, through_sudo: bool) -> str:
    uid = caller.uid
    if uid == 0 and through_sudo:
        with contextlib.suppress(OSError, ValueError):  # it has ended, or the kernel has no audit
            login = int(Path(f"/proc/{caller.pid}/loginuid").read_text())
            uid = uid if login == NO_LOGIN else login
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return f"uid {uid}"


async def rights_of_user(node: HostContext, table: AccessTable, name: str) -> Rights:
    """The rights that a process of this user has on this host."""
    return await node.world.offload.run(
        functools.partial(_rights_of_user, node, table, name), kind="user"
    )


def _rights_of_user(node: HostContext, table: AccessTable, name: str) -> Rights:
    try:
        account = pwd.getpwnam(name)
    except KeyError:  # only other hosts have this user
        return table.rights_of(name, ())
    if account.pw_uid in (0, os.geteuid()):
        return ADMIN
    gids = os.getgrouplist(name, account.pw_gid)
    groups = [group_name(gid) for gid in gids]
    control = node.config.control
    is_in_socket_group = control.group in groups if control.group else os.getegid() in gids
    grants = table.rights_of(name, groups).grants
    if is_in_socket_group and control.role != "none":
        return Rights((Grant(control.role), *grants))
    return Rights(grants)


async def users_of_units(node: HostContext, units: Sequence[str]) -> dict[str, str]:
    """The `User=` of those units that have one on this host. Errors: LocalError."""
    return await node.world.offload.run(functools.partial(_users_of_units, units), kind="user")


def _users_of_units(units: Sequence[str]) -> dict[str, str]:
    users = {}
    for unit in units if SYSTEMD.is_dir() else ():
        command = ("systemctl", "show", "--property=User", "--value", "--", unit)
        try:
            output = subprocess.check_output(command, timeout=SYSTEMD_TIMEOUT_S)  # noqa: S603 (no shell)
        except (OSError, subprocess.SubprocessError) as error:
            reason = "systemd does not say which users its units have, so no release can be checked"
            raise LocalError(f"{reason}: does dbus run on this host?") from error
        user = output.decode().strip()
        with contextlib.suppress(KeyError):  # no program can name a user that has only a number
            user = pwd.getpwuid(int(user)).pw_name if user.isdecimal() else user
        if user:
            users[unit] = user
    return users


def group_name(gid: int) -> str:
    """The name of a group, or else its number. Blocks."""
    try:
        return grp.getgrgid(gid).gr_name
    except KeyError:
        return str(gid)
