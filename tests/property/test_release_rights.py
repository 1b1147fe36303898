"""No release that the daemon accepts reaches a right that its token lacks.

The judge knows only SECURITY.md: code can take whatever the other programs of its user have.
"""

from __future__ import annotations

import os
import random
from fnmatch import fnmatchcase
from typing import NamedTuple

import pytest
from msgspec.structs import replace

from muster.access import users
from muster.base.config.schema import Config, WorkerSection
from muster_protocol.access.rights import rights_of
from muster_protocol.access.table import ACCESS, AccessTable, Entry
from muster_protocol.base.wire.framing import encode
from muster_protocol.errors import Refused
from muster_protocol.programs.records import Program, Task
from muster_protocol.store.commands import Put
from testkit.program_cluster import ME, ProgramsDaemon

NAMES = ("shop", "shop-eu", "shop-backup", "bank")
USERS = ("u0", "u1", "u2", "u3", "u4")
TOKENS = (["deploy:shop"], ["deploy:shop*"], ["deploy:shop*", "deploy:bank"], ["deploy:s*", "use"])
GRANTS = ("use:bank", "deploy:shop", "deploy:shop*", "deploy:bank", "deploy", "admin")

SYSTEMCTL = """#!/bin/sh
for unit; do :; done
echo "${unit%%-*}"
"""
"""The name of each unit begins with its `User=`."""


class Version(NamedTuple):
    name: str
    users: list[str]
    may: list[str]
    has_secret: bool
    is_unit: bool

    def request(self, command):
        tasks = [Task(command=(command,), user=user.replace("u0", "")) for user in self.users]
        task = tasks[0] if len(tasks) == 1 else Task(members=tuple(tasks))
        task = replace(task, may=tuple(self.may))
        if self.is_unit:
            task = Task(unit=f"{self.users[0]}-{self.name}.service", data=f"/srv/{self.name}")
        secrets = {"pin": b"1"} if self.has_secret else {}
        return {"name": self.name, "program": Program(task=task), "secrets": secrets}


def a_version(rng, name, *, users_max=2):
    may = rng.sample(GRANTS, rng.randint(0, 1))
    chosen = rng.sample(USERS, rng.randint(1, users_max))
    return Version(name, chosen, may, has_secret=rng.random() < 0.4, is_unit=False)


def deployable(grants):
    """What these grants can change, out of some names and the cluster itself."""
    found = {"the cluster"} if "admin" in grants else set()
    for role, _, pattern in (grant.partition(":") for grant in grants):
        if role in ("deploy", "admin"):
            found |= {name for name in (*NAMES, "other") if fnmatchcase(name, pattern or "*")}
    return found


def reach(version, running, roles):
    """What code in this version can get control of."""
    found = set()
    mine = set(version.users)
    for other in running * len(running):
        if mine & set(other.users) and (other.may or other.has_secret or other.is_unit):
            mine |= set(other.users)
            found |= {"a unit" if other.is_unit else other.name, *deployable(other.may)}
    return found | deployable([roles[user] for user in mine if user in roles])


async def populate(daemon, rng):
    """Declare random programs. Returns all their versions, the newest last."""
    versions = [a_version(rng, name) for name in NAMES]
    if rng.random() < 0.3:
        versions[2] = Version(NAMES[2], [rng.choice(USERS)], [], has_secret=False, is_unit=True)
    for version in versions:
        await daemon.ask("programs.put", **version.request("serve"))
    if rng.random() < 0.4:  # no host can run this version, so the earlier one goes on
        daemon.run(rng.choice((1.5, 7.0)))
        versions.append(a_version(rng, rng.choice(("shop", "bank")), users_max=1))
        await daemon.ask("programs.put", replace=True, **versions[-1].request("missing"))
        daemon.run(0.5)
    return versions


@pytest.fixture(autouse=True)
def systemd(tmp_path, monkeypatch):
    (tmp_path / "systemctl").write_text(SYSTEMCTL)
    (tmp_path / "systemctl").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setattr(users, "SYSTEMD", tmp_path)


@pytest.mark.slow
async def test_a_release_is_accepted_exactly_if_it_reaches_no_further_than_its_token():
    outcomes = []
    for seed in range(120):
        rng = random.Random(seed)
        daemon = ProgramsDaemon()
        daemon.node.config = Config(worker=WorkerSection(users=USERS))
        roles = {rng.choice(USERS): rng.choice(GRANTS)}
        entries = [Entry(kind="user", name=u, grants=rights_of([roles[u]]).grants) for u in roles]
        daemon.cluster.change(Put(ACCESS, encode(AccessTable(entries=tuple(entries)))))
        running = await populate(daemon, rng)
        token = rng.choice(TOKENS)
        caller = replace(ME, kind="token", name="ci", rights=rights_of(token))
        for version in {each.name: each for each in running}.values():
            if version.is_unit or version.name not in deployable(token):
                continue
            request = version.request("release")
            try:
                await daemon.ask(
                    "programs.put", None, caller, replace=True, dry_run=True, **request
                )
                outcomes.append("accepted")
            except Refused as error:
                outcomes.append(error.reason)
            beyond = reach(version, running, roles) - deployable(token)
            assert outcomes[-1] == ("permission" if beyond else "accepted"), (seed, version, beyond)
    assert min(map(outcomes.count, ("accepted", "permission"))) > 50
