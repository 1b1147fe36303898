"""`muster config set`, without a daemon. tests/systemd/test_hosts_setup.py has the reloads."""

import tomllib
from concurrent.futures import ThreadPoolExecutor

import pytest

from muster.base.config.load import ConfigHost
from muster.node.commands.config_changes import store
from testkit.commandline import muster


@pytest.fixture
def file(tmp_path):
    path = tmp_path / "muster.toml"
    path.write_text('[control]\nsocket = "/nonexistent/sock"\n[log]\nlevel = "info"  # why\n')
    return path


def config_set(file, *words):
    return muster("config", "set", *words, environ={"MUSTER_CONFIG": str(file)})


def test_values_are_toml_or_text_and_the_rest_stays(file):
    file.chmod(0o640)
    outcome = config_set(file, "log.level=debug", 'worker.data=["/srv"]', "names.port=53")
    assert outcome.out == f"{file} is changed, and musterd reads it when it starts\n"
    assert 'level = "debug"  # why\n' in file.read_text()
    tables = tomllib.loads(file.read_text())
    assert (tables["worker"], tables["names"]) == ({"data": ["/srv"]}, {"port": 53})
    assert file.stat().st_mode & 0o777 == 0o640


@pytest.mark.parametrize(
    ("word", "words"),
    [
        ("log.levle=debug", "did you mean level?"),
        ("worker.data=/srv", "a list of absolute paths"),
        ("names.port=1\n[log]", "a whole number"),
        ("level", "is no setting"),
        ("log.format=json", "is given twice"),
    ],
)
def test_one_wrong_setting_changes_nothing(file, word, words):
    before = file.read_text()
    outcome = config_set(file, "log.format=console", word)
    assert (outcome.code, file.read_text()) == (2, before)
    assert words in outcome.stderr


def test_changes_at_once_are_all_kept(file):
    ports = {f"{section}.port": 9000 + at for at, section in enumerate(("names", "api", "http"))}
    with ThreadPoolExecutor(3) as pool:
        list(pool.map(lambda x: store(str(file), {x: ports[x]}, ConfigHost({}, 0, "a")), ports))
    assert file.read_text().count("port = 900") == len(ports)
