"""`muster import-cron` reads crontabs as Debian's cron does. The folder `crontabs` shows how."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

import pytest
from hypothesis import assume, given, settings
from hypothesis import strategies as st

from muster.scheduler.commands.import_cron import _owner
from muster.scheduler.commands.local_zone import host_zone
from muster_protocol.programs.declare import NICKNAMES
from muster_protocol.programs.schedule import next_run
from testkit.commandline import Outcome, muster

TRANSCRIPTS = sorted((Path(__file__).parent / "crontabs").iterdir())
YEAR = 1_767_222_000  # 2026 in Berlin
YEAR_END = YEAR + 365 * 86_400

OF_CRON = {
    "30 2 * * *": (365, 95_701_320),
    "*/20 2 * * *": (1095, 288_000_300),
    "0 9-17/4 * * mon-fri": (783, 206_241_660),
    "15 6 1,15 * sun": (70, 18_415_290),
    "5 4 */7 feb-jun 1-5/2": (15, 2_904_375),
    "@weekly": (52, 13_588_920),
    "*/50 */11 29 * *": (66, 19_698_810),
}
"""How often Debian's cron (3.0pl1-162) ran jobs with these times in that year, and the sum of the
minutes since its beginning."""


def imported(crontab: str, *options: str) -> Outcome:
    return muster("import-cron", *options, "-", stdin=crontab.encode())


@pytest.mark.parametrize("file", TRANSCRIPTS, ids=lambda file: file.stem)
def test_a_crontab_becomes_what_its_transcript_shows(file: Path) -> None:
    text = file.read_text(encoding="utf-8")
    _, _, crontab, command, result = re.split(r"(?m)^\$ (.*)\n", text)
    outcome = imported(crontab, *command.split()[5:-1])
    shown = outcome.out.replace(f'zone = "{host_zone()}"', 'zone = "Europe/Berlin"')
    assert shown + outcome.stderr == result


def test_the_zone_of_a_crontab_can_be_named() -> None:
    crontab = "0 3 * * * dump\nCRON_TZ=Asia/Tokyo\n0 4 * * * tidy\n"
    tables = tomllib.loads(imported(crontab, "--user", "deploy", "--zone", "America/Lima").out)
    assert [table["zone"] for table in tables.values()] == ["America/Lima", "Asia/Tokyo"]
    assert imported(crontab, "--user", "deploy", "--zone", "Lima").code == 1


JOBS = st.builds(
    "{} {}".format,
    st.sampled_from(("0 3 * * *", "*/5 1-9/2 * jan,7 0-6", "@daily", "@reboot")),
    st.text("ab \\\"'/.-;&|$#=é\t", min_size=1).map("x{}".format),
)


@pytest.mark.slow
@settings(max_examples=20)
@given(st.lists(JOBS, min_size=1, max_size=4, unique_by=str.strip), JOBS)
def test_a_new_line_below_changes_no_program(jobs: list[str], new: str) -> None:
    """The result is valid, too, whatever the commands are."""
    before = tomllib.loads(imported("\n".join(jobs), "--user", "deploy").out)
    after = tomllib.loads(imported("\n".join([*jobs, new]), "--user", "deploy").out)
    assert list(after.items())[: len(before)] == list(before.items())
    assert len(before) == len(jobs)


ANY_TEXT = st.text(
    st.sampled_from("\"'\\&%# \x1b\x7f\x0c\x85\u2028") | st.characters(codec="utf-8"), max_size=8
)


@pytest.mark.slow
@settings(max_examples=40)
@given(ANY_TEXT, ANY_TEXT, ANY_TEXT)
def test_the_result_is_toml_with_the_text_of_the_crontab(
    comment: str, value: str, end: str
) -> None:
    assume(not {"\n", "\r", "\0"} & set(comment + value + end))
    command = f": {end}"
    escaped = command.replace("\\", "\\\\").replace("%", "\\%")
    outcome = imported(f"#{comment}\nA=a{value}a\n@daily {escaped}\n", "--user", "deploy")
    (table,) = tomllib.loads(outcome.out).values()
    assert (table["command"], table["env"]["A"]) == (["/bin/sh", "-c", command], f"a{value}a")


@pytest.mark.parametrize(
    "crontab",
    ["@daily exec /bin/x", "@daily . /srv/x", "@daily time x", "SHELL=/bin/bash\n@daily /bin/x"],
)
def test_a_line_keeps_the_shell_that_it_needs(crontab: str) -> None:
    (table,) = tomllib.loads(imported(crontab, "--user", "a").out).values()
    shell = "/bin/bash" if "bash" in crontab else "/bin/sh"
    assert table["command"] == [shell, "-c", crontab.partition("@daily ")[2]]


@pytest.mark.parametrize(
    ("line", "options", "why"),
    [
        ("@daily root /srv/x", (), "root is a user, and no program: add --system"),
        ("@daily /srv/x now", ("--system",), "/srv/x is no user: if the lines name none, add"),
        ("0 0 3 * * * /bin/x", (), "its time has too many fields"),
        ("0 0 3 * * mon-fri root /bin/x", ("--system",), "its time has too many fields"),
        ('A="say" hi', (), "a value that begins with a quote must end at the next one"),
        ("@daily sudo docker compose -f /srv/a.yml up", (), "leave a container behind"),
        ("@daily bash -lc 'cd /;podman --log-level error run x'", (), "leave a container behind"),
    ],
)
def test_a_line_that_would_be_misread_is_refused(line: str, options: tuple, why: str) -> None:
    outcome = imported(line, *options)
    assert (outcome.code, tomllib.loads(outcome.out)) == (1, {})
    assert why in outcome.out


@pytest.mark.parametrize(
    "command", ['echo "docker run failed" | mail root', "docker -H tcp://a exec db run", "root x"]
)
def test_a_line_that_only_looks_wrong_is_taken(command: str) -> None:
    assert imported(f"@daily {command}", "--user", "a").code == 0


@pytest.mark.parametrize(
    ("when", "plain"),
    [
        ("0 3 * * Monday", "0 3 * * Mon"),
        ("0 3 * May,june-September fri-sun", "0 3 * May,jun-Sep fri-7"),
        ("0 3 * march 5-0,wednesday", "0 3 * mar 5-7,wed"),
    ],
)
def test_the_times_of_other_crons_are_rewritten_with_a_warning(when: str, plain: str) -> None:
    outcome = imported(f"{when} /srv/x", "--user", "a")
    assert tomllib.loads(outcome.out)["x"]["cron"] == plain
    assert "may never have run" in outcome.out


def test_a_local_user_gets_no_mail_and_hears_of_it() -> None:
    outcome = imported("MAILTO=root,ops@example.org\nRANDOM_DELAY=5\n@daily /srv/x", "--user", "a")
    table = tomllib.loads(outcome.out)["x"]
    assert (table["email-to"], table["random-delay"]) == (["ops@example.org"], "5m")
    assert outcome.stderr.endswith("root gets no mail any more: failures go to [alerts]\n")


@pytest.mark.parametrize(
    ("saved", "as_people_do"),
    [
        ("\n", "\r\n"),
        ("\n", "\r"),
        ("0 3 * * * ", "  0\t3 *  * *\t "),
        ("#", "\ufeff#"),
        ("x\n", "x"),
    ],
)
def test_a_crontab_may_be_saved_in_other_ways(saved: str, as_people_do: str) -> None:
    crontab = "# nightly\nA=1\n0 3 * * * /srv/x\n"
    changed = crontab.replace(saved, as_people_do)
    assert changed != crontab
    assert imported(changed, "--user", "a") == imported(crontab, "--user", "a")


def test_a_job_runs_as_the_owner_of_the_crontab_or_as_its_line_says(tmp_path: Path) -> None:
    mine = tmp_path / "mine"
    mine.write_text("0 3 * * * /srv/x\n")
    system = tmp_path / "system"
    system.write_text("0 3 * * * root /srv/x\n@daily nobody /srv/y\n")
    users = [
        [table["user"] for table in tomllib.loads(muster("import-cron", *words).out).values()]
        for words in ([str(mine)], ["--system", str(system)])
    ]
    assert users == [[mine.owner()], ["root", "nobody"]]


def test_the_place_of_a_file_says_whether_its_lines_name_users() -> None:
    assert (_owner("/etc/cron.d/shop"), _owner("/etc/crontabs/deploy")) == ("", "deploy")


def test_a_file_of_another_encoding_is_refused(tmp_path: Path) -> None:
    file = tmp_path / "crontab"
    file.write_bytes("0 3 * * * /srv/x\n# täglich\n".encode("latin-1"))
    assert f"{file}:2: not UTF-8 text" in muster("import-cron", str(file)).stderr


@pytest.mark.slow
def test_jobs_run_when_debians_cron_would_run_them() -> None:
    crontab = "".join(f"{when} /srv/x {number}\n" for number, when in enumerate(OF_CRON))
    found = {}
    for when, table in zip(OF_CRON, tomllib.loads(imported(crontab).out).values(), strict=True):
        cron = NICKNAMES.get(table["cron"], table["cron"])
        time = YEAR - 1.0
        minutes = []
        while (time := next_run(cron, "Europe/Berlin", after=time)) < YEAR_END:
            minutes.append(int(time - YEAR) // 60)
        found[when] = (len(minutes), sum(minutes))
    assert found == OF_CRON


def test_a_command_with_the_name_of_a_weekday_is_no_sixth_field() -> None:
    assert imported("1 1 * * * mon --check\n").code == 0
