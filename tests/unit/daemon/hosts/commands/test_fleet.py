"""The connections of a command."""

from argparse import Namespace
from pathlib import Path

from muster.hosts.commands import fleet as module
from muster.hosts.commands import hosts_file
from muster.hosts.commands.shell import Busy


class LockedOnce:
    """The host has not noticed yet that the last connection broke."""

    is_open = False
    has_refused = False
    name = "a"

    def open(self, holder, **_options):
        if not self.has_refused:
            self.has_refused = True
            error = Busy("busy", "")
            error.holder = holder
            raise error


def test_a_command_outwaits_its_own_lock_after_a_broken_connection(monkeypatch):
    monkeypatch.setattr(module, "RECONNECT_INTERVAL_S", 0)
    monkeypatch.setattr(module, "probe", lambda *_, **__: "facts")
    monkeypatch.setattr(module.shutil, "which", str)
    fleet = module.Fleet(Namespace(environ={}), Namespace(verb="reboot", wait=60))
    fleet.shells["a"] = LockedOnce()
    file = hosts_file.parse(Path("hosts.toml"), '[hosts.a]\nssh = "a"')
    assert fleet.until_back(file, "a") == "facts"
