"""The files in `configs/` and `systemd/` agree with the code."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

import msgspec
import pytest

from muster.base.config.load import ConfigHost, load_config
from muster.base.config.schema import SECTIONS
from muster.base.config.text_files import membership_config
from muster.control.cli.context import Exit
from muster.control.cli.main import NO_SIMULATOR
from muster.node import daemon
from muster_protocol.membership.config import MembershipConfig
from muster_simulator.commands.check_history import HistoryExit

ROOT = Path(__file__).parents[5]
EXAMPLE = (ROOT / "configs/example.toml").read_text()
HOST = ConfigHost({}, 0, "web1")


def plain(value: object) -> object:
    return list(value) if isinstance(value, tuple) else value


def test_the_example_names_every_setting_and_no_other() -> None:
    """It may leave out those of agents, so that an agent is added in one list."""
    uncommented = re.sub(r"^#(\w+ = )", r"\1", EXAMPLE, flags=re.MULTILINE)
    named = {section: set(keys) for section, keys in tomllib.loads(uncommented).items()}
    settings = {name: set(kind.__struct_fields__) for name, kind in SECTIONS.items()}
    assert named.pop("agents") <= settings.pop("agents")
    assert named == settings


def test_the_example_shows_the_defaults() -> None:
    shown = tomllib.loads(EXAMPLE)
    defaults = {
        name: {
            key: plain(value)
            for key, value in msgspec.structs.asdict(kind()).items()
            if value is not None
        }
        for name, kind in SECTIONS.items()
    }
    assert shown.pop("agents").items() <= defaults.pop("agents").items()
    assert shown == defaults


def test_the_example_shows_the_values_of_its_profile() -> None:
    for key, value in re.findall(r"^#(\w+) = ([\d.]+)$", EXAMPLE, flags=re.MULTILINE):
        assert getattr(MembershipConfig.lan(), key) == float(value), key


def test_every_setting_of_the_example_says_why() -> None:
    lines = EXAMPLE.splitlines()
    for number, line in enumerate(lines):
        if re.match(r"#?\w+ = ", line):
            assert lines[number - 1].startswith("# "), line


@pytest.mark.parametrize("name", ["example", "lan", "development", "seed-production"])
def test_every_shipped_configuration_is_valid(name: str, tmp_path: Path) -> None:
    load_config(ROOT / f"configs/{name}.toml", host=with_secret(tmp_path))


def with_secret(tmp_path: Path) -> ConfigHost:
    """As the unit starts the daemon."""
    (tmp_path / "muster.secret").write_text("x")
    return ConfigHost({"CREDENTIALS_DIRECTORY": str(tmp_path)}, 0, "web1")


def test_the_lan_configuration_listens_with_the_units_secret(tmp_path: Path) -> None:
    config = load_config(ROOT / "configs/lan.toml", host=with_secret(tmp_path)).config
    assert config.cluster.secret_file == f"{tmp_path}/muster.secret"
    assert not config.cluster.insecure
    assert not config.bind_address.is_loopback


def test_the_seeds_own_values_are_in_its_file() -> None:
    config = load_config(ROOT / "configs/seed-production.toml", host=HOST).config
    detector = membership_config(config.gossip)
    assert detector.probe_interval_s == 10.0
    assert detector.probe_interval_s * detector.suspicion_mult == 30.0
    assert (config.cluster.voters, config.partition.quorum_size) == (3, 3)


def test_the_exit_codes_are_documented() -> None:
    """A row each, of `muster`, of the command that has its own, and of `musterd`."""
    text, _, of_daemon = (
        (ROOT / "docs/reference/exit-codes.md").read_text().partition("## `musterd`")
    )
    cli, _, others = text.partition("## `muster check-history`")
    of_histories, _, _ = others.partition("\n## ")
    for part, codes_of in ((cli, (*Exit, NO_SIMULATOR)), (of_histories, HistoryExit)):
        rows = {int(code) for code in re.findall(r"^\| (\d+) \|", part, flags=re.MULTILINE)}
        assert rows == {int(code) for code in codes_of}
    rows = {int(code) for code in re.findall(r"^\| (\d+) \|", of_daemon, flags=re.MULTILINE)}
    codes = {value for name, value in vars(daemon).items() if re.match(r"EXIT_[A-Z]+$", name)}
    assert rows == {code for code in codes if isinstance(code, int)}
