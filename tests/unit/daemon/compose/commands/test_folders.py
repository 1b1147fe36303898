"""A release finds the data of its project: from each checkout, and after an upgrade."""

from __future__ import annotations

import os
import random
import subprocess
import sys
from functools import partial

import pytest
import trio

from muster.store.handlers.stored_records import StoredRecords
from muster_protocol.programs.records import (
    DECODERS,
    PROGRAMS,
    Allocation,
    Origin,
    allocation_key,
    record_bytes,
)
from muster_protocol.programs.rules.paths import mounts_of
from testkit import releases
from testkit.commandline import muster
from testkit.program_cluster import ProgramsDaemon

LAPTOP, CI = "home/ann/shop", "builds/7/x/checkout"
HOMES = {LAPTOP: "home/ann", CI: "runner"}


class Shop:
    def __init__(self, daemon, top):
        self.model = ProgramsDaemon()
        self.model.answer_at(daemon)
        self.top = top
        self.socket = ("--socket", str(daemon.path))

    def checkout(self, place, mounts, volumes=""):
        """`mounts`: by service. Returns the arguments of `muster apply`, and its variables."""
        file = self.top / place / "compose.yaml"
        file.parent.mkdir(parents=True, exist_ok=True)
        services = ", ".join(f"{x}: {{image: a, volumes: {own!r}}}" for x, own in mounts.items())
        file.write_text(f"name: shop\nservices: {{{services}}}\nvolumes: {{{volumes}}}\n")
        return (*self.socket, "apply", str(file), "--yes"), {"HOME": str(self.top / HOMES[place])}

    def apply(self, place, mounts, volumes="", *options, code=0):
        argv, environ = self.checkout(place, mounts, volumes)
        done = muster(*argv, *options, environ=environ)
        assert done.code == code, done.stderr
        return done.out + done.stderr

    def remove(self, *, cluster_version):
        """After it has run with its volume."""
        node = self.model.node
        started = Allocation(node="f" * 32, origin=Origin())
        trio.run(StoredRecords(node).write, allocation_key("shop"), record_bytes(started))
        node.cluster_version = lambda: cluster_version
        trio.run(partial(self.model.ask, "programs.remove", name="shop"))
        trio.run(StoredRecords(node).write, allocation_key("shop"), None)

    def stored(self):
        [item] = trio.run(self.model.ask, "programs.export")
        return DECODERS[PROGRAMS].decode(item.record)

    def paths(self):
        """On the hosts, by service and path in the container."""
        task = self.stored().task
        mounts = ((x.name, *pair) for x in task.members for pair in mounts_of(x).items())
        return {(name, at): os.path.join(task.data, source) for name, at, source in mounts}


@pytest.fixture
def shop(daemon, tmp_path, monkeypatch):
    monkeypatch.setattr("muster.scheduler.commands.apply._wait", lambda *_: 0)
    return Shop(daemon, tmp_path)


BINDS = (
    *("./data", "./data/in", "../files", "../files/db", "../../files/db", "~/db"),
    *("~/.local/state", "./sub/../../beside", "../../db"),
)


def test_the_folders_are_the_same_from_each_checkout_and_nest_as_their_paths(shop):
    rng = random.Random(1)
    for _ in range(8):
        binds = rng.sample(BINDS, 6)
        mounts = {"db": [f"{source}:/{at}" for at, source in enumerate(binds)]}
        imported = []
        for place in (LAPTOP, CI):
            argv, environ = shop.checkout(place, mounts)
            output = muster("import-compose", argv[3], environ=environ).out
            imported.append(output[output.index("\n[shop]") :])
        assert imported[0] == imported[1]
        folders = [x.split('"')[1].split(":")[0] for x in output.splitlines() if '"/srv/shop/' in x]
        real = [os.path.normpath(f"/a/b/c/{x}".replace("/a/b/c/~", "/home")) for x in binds]
        for folder, path in zip(folders, real, strict=True):
            inside = [each.removeprefix(folder) for each in folders if each.startswith(folder)]
            assert inside == [each.removeprefix(path) for each in real if each.startswith(path)]


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (("../files/db", ""), ("../files/db", "")),
        (("../shop/data", ""), ("../shop/data", "")),
        (("db", "db: {name: shop-data}"), ("pgdata", "pgdata: {name: shop-data}")),
        (("db", "db: "), ("pgdata", "pgdata: {name: shop_db}")),
        (("db", "db: {name: project}"), ("pg", "pg: {name: project}")),
    ],
)
def test_another_checkout_with_the_same_volume_changes_nothing(shop, first, second):
    for place, (source, volumes) in ((LAPTOP, first), (CI, second)):
        shop.apply(place, {"db": [f"{source}:/data"]}, volumes)
    assert shop.stored().number == 1


def test_a_removed_project_finds_its_folders(shop):
    mounts = {"db": ["db:/data", "../files:/files"]}
    shop.apply(LAPTOP, mounts, "db: {name: shop-data}")
    before = shop.paths()
    shop.remove(cluster_version=8)
    shop.apply(CI, mounts, "db: {name: shop-data}")
    assert shop.paths() == before


@pytest.mark.parametrize("service", ["db", "pg"])
def test_a_new_key_needs_consent_after_a_removal_too(shop, service):
    shop.apply(CI, {"db": ["db:/data"], "cache": ["/cache"]}, "db: ")
    shop.remove(cluster_version=8)
    renamed = (CI, {service: ["new:/data"]}, "new: ")
    assert "in place of /srv/shop/db" in shop.apply(*renamed, code=2)
    remedy = (CI, {service: ["new:/data"]}, "new: {name: db}")
    assert "has no effect" in shop.apply(*remedy, "--allow-empty", code=2)
    shop.apply(*renamed, "--allow-empty")
    shop.apply(*renamed)


def test_a_removed_project_returns_as_it_was_without_consent(shop):
    shop.apply(CI, {"db": ["db:/data", "/cache"], "web": ["/uploads"]}, "db: ")
    last = (CI, {"db": ["new:/data"]}, "new: ")
    shop.apply(*last, "--allow-empty")
    shop.remove(cluster_version=8)
    shop.apply(*last)


def test_volumes_share_a_folder_exactly_if_they_share_their_name(shop):
    volumes = "va: {name: vb}, vb: , vc: {name: vb}, vd: {name: shop_vb}, "
    volumes += "ve: {name: vf}, vf: {name: ve}"
    for _ in range(2):
        shop.apply(CI, {"db": [f"v{key}:/{key}" for key in "abcdef"]}, volumes)
    a, b, c, d, e, f = shop.paths().values()
    assert (a, b, len({a, b, e, f}), shop.stored().number) == (c, d, 4, 1)


@pytest.mark.parametrize(
    ("mounts", "volumes"),
    [
        ({"db": ["new:/data", "/anonymous"]}, "new: "),
        ({"db": ["db:/data", "/anonymous"]}, "db: {name: second}"),
        ({"db": ["./data:/data", "/anonymous"]}, ""),
        ({"db": ["new:/data/18", "/anonymous"]}, "new: "),
        ({"db": ["/anonymous"]}, ""),
        ({"pg": ["db:/data", "/anonymous"]}, "db: {name: first}"),
    ],
)
def test_an_empty_folder_in_place_of_a_filled_one_needs_consent(shop, mounts, volumes):
    first = (CI, {"db": ["db:/data", "/anonymous"]}, "db: {name: first}")
    shop.apply(*first)
    before = shop.paths()
    assert "--allow-empty" in shop.apply(CI, mounts, volumes, code=2)
    assert shop.stored().number == 1
    assert "in place of /srv/shop/" in shop.apply(CI, mounts, volumes, "--allow-empty")
    assert "has no effect" in shop.apply(CI, mounts, volumes, "--allow-empty", code=2)
    assert shop.paths() != before


def test_services_and_mounts_come_go_and_move_without_consent(shop):
    volumes = "db: , cache: "
    shop.apply(CI, {"db": ["db:/data"]}, volumes)
    shop.apply(CI, {"db": ["db:/data"], "cache": ["cache:/data"]}, volumes)
    shop.apply(CI, {"pg": ["db:/var/data", "./new:/new"], "cache": ["cache:/data"]}, volumes)
    shop.apply(CI, {"pg": ["db:/var/data", "./new:/new"]}, volumes)


@pytest.mark.parametrize(
    "table",
    [
        'image = "a"\nvolume = "/srv/shop/{}:/data"',
        'members = [{{ name = "db", image = "a", volume = "{}:/data" }}]',
    ],
)
def test_a_toml_file_needs_that_consent_too_but_not_for_its_way_back(shop, table):
    def apply(folder, *options):
        file = shop.top / "shop.toml"
        file.write_text(f'[shop]\ndata = "/srv/shop"\n{table.format(folder)}')
        return muster(*shop.socket, "apply", str(file), "--yes", *options).code

    assert [apply("a"), apply("b"), apply("b", "--allow-empty"), apply("a")] == [0, 2, 0, 0]


def test_run_replace_needs_that_consent_too(shop):
    def run(folder, *options):
        mount = "--data", "/srv/shop", "--volume", f"/srv/shop/{folder}:/data"
        argv = "run", "--name", "shop", "--image", "a", "--replace", "--detach", *mount
        return muster(*shop.socket, *argv, *options).code

    assert [run("a"), run("b"), shop.stored().number] == [0, 2, 1]
    assert [run("a", "--allow-empty"), run("b", "--allow-empty"), run("a")] == [2, 0, 0]
    forgetful = *shop.socket, "run", "--name", "shop", "--image", "a", "--replace", "--detach"
    assert [muster(*forgetful).code, muster(*forgetful, "--allow-empty").code] == [2, 0]


def test_a_checkout_under_another_name_is_told_that_it_starts_empty(shop):
    def apply(directory, service="db", head=""):
        file = shop.top / directory / "compose.yaml"
        file.parent.mkdir(exist_ok=True)
        services = f"services: {{{service}: {{image: a, volumes: ['db:/data']}}}}"
        file.write_text(f"{head}\n{services}\nvolumes: {{db: }}")
        done = muster(*shop.socket, "apply", str(file), "--yes")
        assert done.code == 0, done.stderr
        return "write `name: shop`" in done.stderr

    assert [apply("shop"), apply("shop"), apply("wiki", service="pg")] == [False] * 3
    assert [apply("staging", head="name: staging"), apply("shop-main")] == [False, True]


# --- projects that release 0.6.0 has deployed -----------------------------------------------------

WITHOUT_WAITING = """
import sys
from muster.control.cli.entry import main
from muster.scheduler.commands import apply
from muster.version import __version__
assert __version__.startswith("0.6.0+")
apply._wait = lambda *_: 0
sys.exit(main())
"""

VOLUMES = "db: {name: shop-data}, plain: , aa: {name: bb}, bb: {name: aa}, twin: {name: shop-data}"
MOUNTS = {
    "db": ["db:/data", "plain:/plain", "aa:/a", "bb:/b", "twin:/twin", "/anonymous", "./own:/own"],
    "web": ["../files/db:/db", "../files:/files", "~/state:/state", "~/shop/inner:/inner"],
    "job": ["../../far/db:/db", "../db:/short"],
}


@pytest.fixture
def former(shop, tmp_path_factory):
    """Deploys with the real command of that release."""
    try:
        packages = releases.unpack("0.6.0", tmp_path_factory.mktemp("release") / "packages")
    except releases.Missing as error:
        pytest.skip(str(error))

    def apply(place, mounts):
        argv, environ = shop.checkout(place, mounts, VOLUMES)
        environ = {**os.environ, **environ, **releases.environment(packages)}
        run = partial(subprocess.run, env=environ, capture_output=True, text=True, check=False)
        done = run([sys.executable, "-Pc", WITHOUT_WAITING, *argv])
        assert done.returncode == 0, done.stderr
        return shop.paths()

    return apply


@pytest.mark.slow
@pytest.mark.parametrize("place", [LAPTOP, CI])
def test_a_project_of_an_earlier_release_keeps_its_folders(shop, former, place):
    before = former(LAPTOP, MOUNTS)
    assert before["web", "/db"] == f"/srv/shop/host{shop.top}/home/ann/files/db"
    shop.apply(place, MOUNTS, VOLUMES)
    assert shop.stored().number == 1
    shop.apply(place, {"db": MOUNTS["db"]}, VOLUMES)  # as for maintenance
    shop.apply(CI, MOUNTS, VOLUMES)
    assert shop.paths() == before
    more = {
        "db": [*MOUNTS["db"], "db:/again"],
        "web": MOUNTS["web"],
        "task": ["../../far/db:/x", "../db:/y"],
    }
    shop.apply(place, more | {"new": ["../files/uploads:/up"]}, VOLUMES)
    after = shop.paths()
    assert (after["db", "/again"], after["task", "/x"]) == (
        before["db", "/data"],
        before["job", "/db"],
    )
    assert after["task", "/y"] == before["job", "/short"]
    assert after["new", "/up"] == f"{before['web', '/files']}/uploads"


@pytest.mark.slow
@pytest.mark.parametrize(("removed_at", "place"), [(7, LAPTOP), (8, CI)])
def test_a_removed_project_of_an_earlier_release_finds_its_folders(shop, former, removed_at, place):
    before = former(LAPTOP, MOUNTS)
    shop.remove(cluster_version=removed_at)
    shop.apply(place, MOUNTS, VOLUMES)
    assert shop.paths() == before


@pytest.mark.slow
def test_of_two_checkouts_of_an_earlier_release_the_last_one_has_the_data(shop, former):
    former(LAPTOP, MOUNTS)
    before = former(CI, MOUNTS)
    shop.apply(LAPTOP, MOUNTS, VOLUMES)
    assert shop.paths() == before


@pytest.mark.slow
def test_a_new_key_for_a_volume_of_an_earlier_release_is_refused_with_a_remedy(shop, former):
    before = former(LAPTOP, {"db": ["db:/data"]})
    output = shop.apply(CI, {"db": ["pg:/data"]}, "pg: {name: shop-data}", code=2)
    assert "in place of /srv/shop/db" in output
    shop.apply(CI, {"db": ["pg:/data"]}, "pg: {name: db}")
    assert shop.paths() == before


def test_a_forgotten_data_from_needs_consent_to_take_an_older_copy(shop):
    def apply(line, *options):
        file = shop.top / "shop.toml"
        file.write_text(f'[shop]\ncommand = "serve"\ndata = "/srv/shop"\n{line}')
        return muster(*shop.socket, "apply", str(file), "--yes", *options)

    assert "has no effect" in apply('on = ["h2"]', "--allow-older").stderr
    assert apply('on = ["h2"]').code == 0
    shop.model.run(5.0)
    trio.run(partial(shop.model.ask, "programs.remove", name="shop"))
    shop.model.run(5.0)
    refused = apply('data-from = "h1"')
    assert (refused.code, "are on h2" in refused.stderr) == (2, True)
    assert apply('data-from = "h1"', "--allow-older").code == 0
    assert apply('data-from = "h1"').code == 0
