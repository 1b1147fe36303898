"""The supervisor removes what a killed restore has left, and nothing of one that runs."""

import json
from types import SimpleNamespace

import pytest

from muster.postgres.server import scratch
from muster.postgres.server.place import Place, try_lock
from muster_protocol.errors import LocalError


class Stop(BaseException):
    """Ends the supervisor's thread."""


class Host:
    def __init__(self, folder, monkeypatch):
        settings = json.dumps({"directory": "/a", "version": 15})
        names = {"MUSTER_PROGRAM": "db", "MUSTER_NODE": "n1", "MUSTER_POSTGRES": settings}
        place = Place({**names, "PGHOST": str(folder), "PGDATA": str(folder / "data")})
        self.scratch = scratch.Scratch(place)
        self.is_primary = self.is_down = False
        self.drops = 0
        self.wall = folder.stat().st_ctime
        clock = SimpleNamespace(sleep=lambda _: self._next(), time=lambda: self.wall)
        monkeypatch.setattr(scratch, "time", clock)
        monkeypatch.setattr(scratch, "has_files_of_primary", lambda _: self.is_primary)
        monkeypatch.setattr(scratch, "run_tool", self._run_tool)

    def _run_tool(self, *_, text, variables):
        assert (text, variables) == (scratch.DROP_UNFINISHED, scratch.SESSION)
        if self.is_down:
            raise LocalError("the server is full")
        self.drops += 1

    def _next(self):
        if next(self._story, Stop) is Stop:
            raise Stop

    def run(self, story):
        """The supervisor has one round at each `yield`."""
        self._story = story
        with pytest.raises(Stop):
            self.scratch.keep_clean()


@pytest.fixture
def host(tmp_path, monkeypatch):
    return Host(tmp_path, monkeypatch)


def test_the_files_of_a_restore_go_once_it_has_died(host, tmp_path):
    def story():
        host.scratch.data.mkdir(parents=True)
        with (tmp_path / "restore.lock").open("a") as lock:
            assert try_lock(lock)
            yield
            assert host.scratch.data.exists()
        yield
        assert not host.scratch.directory.exists()

    host.run(story())


def test_each_promotion_drops_an_unfinished_database_once(host):
    def story():
        for is_primary, drops in ((False, 0), (True, 1), (True, 1), (False, 1), (True, 2)):
            host.is_primary = is_primary
            yield
            assert host.drops == drops

    host.run(story())


def test_a_failed_sweep_frees_the_disk_is_logged_once_and_is_repeated(host, capsys):
    def story():
        host.scratch.data.mkdir(parents=True)
        host.is_primary = host.is_down = True
        yield
        yield
        assert not host.scratch.data.exists()
        assert capsys.readouterr().out.count("the server is full") == 1
        host.is_down = False
        yield
        assert (host.drops, host.scratch.directory.exists()) == (1, False)

    host.run(story())


def test_restored_data_stay_until_nobody_can_want_them(host):
    def story():
        host.scratch.restored.mkdir()
        yield
        assert host.scratch.restored.exists()
        host.wall += scratch.RESTORED_KEPT_S + 60
        yield
        assert not host.scratch.restored.exists()
        assert not host.scratch.directory.exists()

    host.run(story())
