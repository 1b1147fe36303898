"""A schedule without a zone gets the one whose rules are in force, or the command asks for one."""

from __future__ import annotations

import importlib.resources
from pathlib import Path
from types import SimpleNamespace

import pytest

from muster.scheduler.commands.declaring import declared, from_table
from muster.scheduler.commands.local_zone import host_zone
from muster_protocol.errors import UsageError

NEW_YORK = "America/New_York"


def rules(name: str) -> bytes:
    return (importlib.resources.files("tzdata.zoneinfo") / name).read_bytes()


def link(etc: Path, target: str, content: bytes) -> None:
    (etc / target).parent.mkdir(parents=True)
    (etc / target).write_bytes(content)
    (etc / "localtime").symlink_to(target)


@pytest.mark.parametrize("written", [None, "", "Etc/UTC", "America/Toronto", "No/Such", "../\0"])
@pytest.mark.parametrize("zone", [NEW_YORK, "Asia/Kolkata", "Etc/GMT-3"])
def test_a_copy_has_the_name_of_its_original_whatever_is_written(tmp_path, zone, written):
    (tmp_path / "localtime").write_bytes(rules(zone))
    if written is not None:
        (tmp_path / "timezone").write_text(f"{written}\n")
    assert host_zone(etc=tmp_path) == zone


@pytest.mark.parametrize("folder", ["zoneinfo", "zoneinfo/posix", "tz/zoneinfo.default"])
def test_a_link_names_its_zone(tmp_path, folder):
    link(tmp_path, f"{folder}/US/Eastern", rules(NEW_YORK))
    assert host_zone(etc=tmp_path) == "US/Eastern"


def test_a_file_that_is_mounted_behind_the_link_counts(tmp_path):
    link(tmp_path, "zoneinfo/Etc/UTC", rules(NEW_YORK))
    (tmp_path / "timezone").write_text("Etc/UTC\n")
    assert host_zone(etc=tmp_path) == NEW_YORK


def test_a_copy_from_another_release_needs_a_written_name_that_agrees(tmp_path):
    (tmp_path / "localtime").write_bytes(rules(NEW_YORK).replace(b"LMT", b"OLD"))
    (tmp_path / "timezone").write_text("America/Lima\n")  # the same offset, but only in winter
    with pytest.raises(UsageError, match=r"matches no known zone.*--zone"):
        host_zone(etc=tmp_path)
    (tmp_path / "timezone").write_text(f"{NEW_YORK}\n")
    assert host_zone(etc=tmp_path) == NEW_YORK


def test_without_the_file_the_zone_is_utc_but_a_broken_one_is_refused(tmp_path):
    (tmp_path / "timezone").write_text("Asia/Tokyo\n")
    assert host_zone(etc=tmp_path) == "UTC"
    (tmp_path / "localtime").symlink_to("zoneinfo/Asia/Tokyo")
    with pytest.raises(UsageError, match="cannot be read"):
        host_zone(etc=tmp_path)
    for size in (0, 3, 30, 100, 1000, -30, -10):
        (tmp_path / "cut").write_bytes(rules(NEW_YORK)[:size])
        with pytest.raises(UsageError, match="--zone"):
            host_zone(str(tmp_path / "cut"))


@pytest.mark.parametrize(
    ("variable", "zone"),
    [
        (":Asia/Tokyo", "Asia/Tokyo"),
        ("", "UTC"),
        ("UTC0", "UTC"),
        (":{}/localtime", NEW_YORK),
        ("localtime", NEW_YORK),
        (":localtime", NEW_YORK),
    ],
)
def test_the_variable_comes_first(tmp_path, variable, zone):
    (tmp_path / "localtime").write_bytes(rules(NEW_YORK))
    assert host_zone(variable.format(tmp_path), etc=tmp_path) == zone


@pytest.mark.parametrize("is_member", [False, True])
def test_a_declaration_asks_for_a_zone_that_has_no_name(is_member):
    def declare(**more):
        job = {"command": "dump", "cron": "0 3 * * *", **more}
        table = {"members": [{"command": "db"}, {"name": "dump", **job}]} if is_member else job
        return declared("x", from_table(table), SimpleNamespace(environ={"TZ": "CET-1CEST"}))

    with pytest.raises(UsageError, match="--zone"):
        declare()
    declare(zone="Europe/Berlin")
