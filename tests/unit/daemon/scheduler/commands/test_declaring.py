"""From a table or options to the program that the daemon stores, or to one line that refuses it."""

from __future__ import annotations

import os
import random
import tomllib
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from muster.control.cli.parser import Parser, take_warnings
from muster.scheduler.commands.declaring import add_options, declared, from_table
from muster.scheduler.commands.env_files import parse_env_file
from muster.scheduler.commands.run_options import fields_of
from muster_protocol.base.wire.framing import Decoder
from muster_protocol.control.programs import Declared
from muster_protocol.errors import UsageError
from muster_protocol.programs import ingress
from muster_protocol.programs.declare import completed
from muster_protocol.programs.records import (
    ConfigFile,
    Container,
    Health,
    Program,
    Task,
    record_bytes,
)
from testkit.commandline import muster
from testkit.fake_daemon import FakeDaemon
from testkit.page_files import BLOCK, write_block
from testkit.program_cluster import ProgramsDaemon

REQUEST = Decoder(Declared)
RECORD = Decoder(Program)

SHOP = """
data = "/srv/shop"
network = "private"
on-failure = "rollback"
healthy-within = "5m"

[[members]]
name = "db"
image = "postgres:17"
volume = ["db:/var/lib/postgresql/data"]
health = ["pg_isready", "-U", "shop"]
health-start-period = "2m"
restart = "alone"
await-health = false
env-file = ["db.env"]
env = { B = "table" }

[[members]]
name = "migrate"
image = "shop"
once = true

[[members]]
name = "proxy"
image = "caddy"
command = ["caddy run | cat"]
health = "443"
file = ["./Caddyfile:/etc/caddy/Caddyfile"]
port = { https = "443:443", quic = "443:443/udp", admin = "127.0.0.1:2019:2019" }
entrypoint = ["/bin/sh", "-c"]
hostname = "proxy"
alias = ["www"]
init = true
stop-signal = "int"
shm-size = "256M"
tmpfs = ["/tmp:size=64m"]
read-only = true
cap-add = ["cap_net_admin"]
cap-drop = ["ALL"]
security-opt = ["no-new-privileges:true"]
pids-limit = 200
ulimit = ["nofile=1024:2048"]
"""


def sent(options: Any, directory: Path | str = "", notes: list[str] | None = None) -> Program:
    """As the daemon stores it."""
    terminal = SimpleNamespace(note=(notes if notes is not None else []).append)
    context: Any = SimpleNamespace(environ={"TZ": "UTC"}, terminal=terminal)
    program = declared("shop", options, context, directory=str(directory))["program"]
    request = REQUEST.decode(record_bytes(program))
    assert request.has_stack_options == program.has_stack_options
    return completed(RECORD.decode(record_bytes(request)), name="shop", files=(), size=0)


def stored(text: str, directory: Path | str = "") -> Program:
    return sent(from_table(tomllib.loads(text)), directory)


def refusal(text: str, directory: Path | str = "") -> str:
    with pytest.raises(UsageError) as refused:
        stored(text, directory)
    assert str(refused.value).isprintable()
    return str(refused.value)


def test_a_stack_keeps_all_that_its_table_says(tmp_path: Path) -> None:
    (tmp_path / "db.env").write_text("A=file\nB=file\n")
    (tmp_path / "Caddyfile").write_bytes(b":443\xff")
    shop = stored(SHOP, tmp_path)
    assert (shop.on_failure, shop.healthy_within_s) == ("rollback", 300)
    assert shop.ports == {"https": 443}
    assert (shop.task.data, shop.task.has_network, shop.task.stop_within_s) == (
        "/srv/shop",
        True,
        15,
    )
    db, migrate, proxy = shop.task.members
    assert db.health == Health(command=("pg_isready", "-U", "shop"), start_period_s=120)
    assert (db.name, db.restarts_alone, db.awaits_health) == ("db", True, False)
    assert db.environment == {"A": "file", "B": "table"}
    assert (migrate.once, migrate.restarts_alone, migrate.awaits_health) == (True, False, True)
    assert proxy.health == Health(target="127.0.0.1:443", start_period_s=300)
    assert proxy.files == (ConfigFile(path="/etc/caddy/Caddyfile", content=b":443\xff"),)
    assert proxy.container == Container(
        image="caddy",
        publish=("443:443", "443:443/udp", "127.0.0.1:2019:2019"),
        entrypoint=("/bin/sh", "-c"),
        hostname="proxy",
        aliases=("www",),
        init=True,
        stop_signal="SIGINT",
        shm_bytes=256 * 2**20,
        tmpfs=("/tmp:size=64m",),
        read_only=True,
        cap_add=("NET_ADMIN",),
        cap_drop=("ALL",),
        security_options=("no-new-privileges",),
        pids_max=200,
        ulimits=("nofile=1024:2048",),
    )


def test_options_say_the_same_as_keys() -> None:
    parser = Parser(prog="muster run")
    add_options(parser)
    argv = ["--image=a", "--entrypoint=[]", '--health=["up", "a b"]', "--init", "--port=a=53/udp"]
    assert sent(parser.parse_args([*argv, "serve"])) == stored(
        "image = 'a'\nentrypoint = ''\nhealth = ['up', 'a b']\ninit = true\nport.a = '53/udp'\n"
        "command = 'serve'"
    )


def test_a_command_keeps_its_own_options_that_muster_has_gained(daemon: FakeDaemon) -> None:
    ProgramsDaemon().answer_at(daemon)
    environ = {"MUSTER_SOCKET": str(daemon.path)}
    run = "run", "-d", "--name", "web", "serve", "--file", "x"
    outcome = muster(*run, environ=environ)
    assert outcome.code == 0
    assert "--file comes after the command, so serve gets it" in outcome.stderr
    assert "so serve would get it" in muster(*run, "--replicas", "2", environ=environ).stderr


def test_a_group_of_a_release_needs_no_newer_cluster() -> None:
    """Its last member has had a port's name, if several had it."""
    members = "{ image = 'a', port.http = '080' }, { image = 'a', port.http = '81:80' }"
    group = stored(f"members = [{members}]")
    assert not group.has_stack_options
    assert group.ports == {"http": 81}
    assert group.task.members[0].container == Container(image="a", publish=("80:80",))


@pytest.mark.parametrize(
    ("written", "check"),
    [
        ("['http://h/']", Health(target="http://h/")),
        ("['h:1', 'h:2']", Health(target="h:2")),
        ("[80]", Health(target="127.0.0.1:80")),
        ("['up']", Health(command=("/bin/sh", "-c", "up"))),
        ("['up -a', 'up -b']", Health(command=("/bin/sh", "-c", "up -b"))),
        ("'[ -f /up ]'", Health(command=("/bin/sh", "-c", "[ -f /up ]"))),
        ("['curl', 'http://h/']", Health(command=("curl", "http://h/"))),
        ("{ command = ['h:1'] }", Health(command=("h:1",))),
        ("{ command = 'up \"a b\"' }", Health(command=("up", "a b"))),
        ("[]", None),
    ],
)
def test_a_list_is_a_health_command_unless_it_repeats_the_option(written: str, check: Any) -> None:
    assert stored(f"command = 'x'\nhealth = {written}").task.health == check


@pytest.mark.parametrize(
    ("written", "publish", "named"),
    [
        ("80/tcp", "80:80", 80),
        ("53/udp", "53:53/udp", None),
        ("127.0.0.2:80", "127.0.0.2:80:80", None),
        ("[::1]:81:80", "[::1]:81:80", None),
        ("[2001:db8::1]:81:80", "[2001:db8::1]:81:80", 81),
        ("0.0.0.0:81:80", "0.0.0.0:81:80", 81),
        ("9000-9009:8000-8009", "9000-9009:8000-8009", 9000),
    ],
)
def test_dns_names_only_ports_that_others_reach(written: str, publish: str, named: Any) -> None:
    program = stored(f"image = 'a'\nport.p = '{written}'")
    assert program.task.container == Container(image="a", publish=(publish,))
    assert program.ports.get("p") == named


def group(*members: str, above: str = "") -> str:
    return f"{above}\nmembers = [{', '.join(f'{{ {each} }}' for each in members)}]"


A = "image = 'a', name = 'a'"
B = "image = 'b', name = 'b'"
PRIVATE = "network = 'private'"
REFUSED = [
    *(
        (f"image = 'a'\n{line}", why)
        for line, why in (
            ("volume = './data:/data'", "is relative, but any host may run it"),
            ("volume = '..:/data'", "is relative"),
            ("volume = 'a/../..:/data'", "is relative"),
            ("volume = '-v:/data'", "no name for a volume"),
            ("volume = '/a:b'", "is no volume"),
            ("volume = ['a:/v', 'b:/v/']", "two volumes have the path /v"),
            ("entrypoint = []", "it needs a command"),
            ("entrypoint = ['']", "an empty word"),
            ('entrypoint = "\'"', "No closing quotation"),
            ("hostname = '-h'", "is no hostname"),
            ("stop-signal = 'SIGFOO'", "is no signal"),
            ("cap-add = 'CHOWN,SYS_ADMIN'", "is no capability"),
            ("cap-add = 'chown'\ncap-drop = 'CAP_CHOWN'", "CHOWN is in both"),
            ("security-opt = 'label=a,seccomp=unconfined'", "is no security option"),
            ("tmpfs = '/a,/b'", "is no tmpfs"),
            ("tmpfs = '/a/'\nvolume = '/srv/a:/a'", "also another mount"),
            ("pids-limit = 0", "above 0"),
            ("ulimit = 'nofile=2:1'", "above its hard one"),
            ("ulimit = 'nofile=-1:1'", "above its hard one"),
            ("ulimit = ['core=1', 'core=2']", "set twice"),
            ("port.a = '80-81:80'", "is no port"),
            ("port.a = '0:80'", "is no port"),
            ("port.a = '65536'", "is no port"),
            ("port.a = '300.0.0.1:80'", "is no port"),
            ("port = { a = '80:80', b = '80:81' }", "80/tcp of the host is published twice"),
            ("network = 'host'\nport.a = '53/udp'", "a container that publishes"),
            ("alias = 'b'", "only a member"),
            ("restart = 'alone'", "only a member"),
            ("health = ['CMD', 'up']", "leave out CMD"),
            ("health = { test = 'up' }", "write a table as"),
            ("health = { command = [] }", "a health check is"),
            ("health-start-period = '1m'", "name that as `health`"),
            ("on-failure = 'retry'", "unknown value 'retry'"),
            ("once = true\non-failure = 'pause'", "a job has no rollout"),
            ("cron = '@daily'\nhealthy-within = 5", "a job has no rollout"),
        )
    ),
    ("command = 'x'\nulimit = 'nofile=9'", "`ulimit`: begin a command with prlimit --nofile="),
    ("command = 'x'\ninit = true", "only a container has `init`"),
    ("command = 'x'\nentrypoint = ''", "only a container has `entrypoint`"),
    ("command = 'x'\nport.a = '127.0.0.1:80'", "a container that publishes"),
    ("unit = 'a'\non-failure = 'rollback'", "a systemd unit has no rollout"),
    ("units = ['a', 'b']\nhealthy-within = 5", "a systemd unit has no rollout"),
    ("address = '192.0.2.9/24'\nwhere = 'x'\nhealthy-within = 5", "an address has no rollout"),
    (group(A, above="init = true"), "the whole group has no `init`"),
    (group(A, above="network = 'host'"), 'the network of a group is "private"'),
    (group("command = 'x'", above=PRIVATE), "only containers join"),
    (group("image = 'a'", above=PRIVATE), "give it a `name`"),
    (group(f"{A}, network = 'lan'", above=PRIVATE), "leave out its own `network`"),
    (group(f"{A}, network = 'host', alias = 'b'", above=PRIVATE), "leave out its `alias`"),
    (group(f"{A}, once = true, restart = 'no'"), "leave out `restart`"),
    (group("command = 'x', health = 'image'"), "only a container has the health check"),
    (group("command = 'x', secret = 'a=/dev/null'"), "needs a `name`"),
    (group(f"{A}, alias = 'B'", B, above=PRIVATE), "b is twice"),
    (group(f"{A}, alias = 'a b'", above=PRIVATE), "is no alias"),
    (group(f"{A}, alias = 'c'"), "needs a network"),
    (group("command = 'x', alias = 'c'"), "only a container has `alias`"),
    (group(A, "command = '/bin/a'"), "a is twice"),
    (group("image = 'a', name = '..'"), "no name for a member"),
    (group(f"{A}, once = true"), "needs a member without `once`"),
    (group(f"{A}, once = true, restart = 'group'", B), "member 1: with `once`, it never restarts"),
    (group(f"{A}, once = true, health = 80", B), "its exit code counts"),
    (group(A, f"{B}, once = true", above="health = 80"), "member 2: with `once`"),
    (group("unit = 'a.mount', once = true", B), "a mount does not end"),
    (group(f"{A}, await-health = false", B), "is about a health check"),
    (group(f"{A}, await-health = false, health = 80"), "no member follows"),
    (group(f"{A}, await-health = 'no'"), "write true or false"),
    (group(f"{A}, port.a = '70-90'", f"{B}, port.b = '127.0.0.1:80'"), "80/tcp of the host"),
    (group(f"{A}, port.a = 80", f"{B}, port.a = 81"), "are named a: rename one"),
    (group(A, "unit = 'b'", above="data = '/srv/a'"), "with units has no `data`"),
    (group(A, above="data = '/srv/a,b'"), "without a colon or a comma"),
    (group(f"{A}, volume = '/srv/a/../b:/b'", above="data = '/srv/a'"), "without .."),
    (group(f"{A}, volume = ['v:/v', '/v/w']", above="data = '/srv/a'"), "would hide a part"),
]


@pytest.mark.parametrize(("text", "why"), REFUSED, ids=range(len(REFUSED)))
def test_what_is_wrong_or_has_no_effect_is_refused(text: str, why: str) -> None:
    assert why in refusal(text)


# --- files ----------------------------------------------------------------------------------------


@pytest.fixture
def conf(tmp_path: Path) -> Path:
    """A directory with a file, a script in a folder, and a link to the file."""
    conf = tmp_path / "conf"
    (conf / "bin").mkdir(parents=True)
    (conf / "a").write_text("A")
    (conf / "a").chmod(0o644)
    (conf / "bin/b").write_text("B")
    (conf / "bin/b").chmod(0o755)
    (conf / "link").symlink_to("a")
    return conf


@pytest.mark.parametrize(
    ("table", "paths"),
    [
        ("command = 'x'\nfile = './conf/'", "conf/a conf/bin/b conf/link"),
        ("command = 'x'\nfile = 'conf:.'", "a bin/b link"),
        ("command = 'x'\nfile = ['conf/link:z', 'conf/bin/b:y/', 'conf/a']", "a y/b z"),
        ("image = 'x'\nfile = 'conf:/etc/'", "/etc/a /etc/bin/b /etc/link"),
    ],
)
def test_files_travel_with_their_content_and_mode(conf: Path, table: str, paths: str) -> None:
    files = stored(table, conf.parent).task.files
    assert [file.path for file in files] == paths.split()
    kept = [(file.content, file.is_executable) for file in files]
    assert kept == [(b"A", False), (b"B", True), (b"A", False)]


@pytest.mark.parametrize(
    ("table", "why"),
    [
        ("command = 'x'\nfile = 'gone'", "gone: No such file"),
        ("command = 'x'\nenv-file = 'gone'", "gone: No such file"),
        ("command = 'x'\nenv-file = 'conf'", "conf: Is a directory"),
        ("command = 'x'\nfile = 'conf/a:../a'", "no path for a file"),
        ("command = 'x'\nfile = 'conf/a:.'", "no path for a file"),
        ("command = 'x'\nfile = 'conf/a:/etc/a'", "below $MUSTER_FILES"),
        ("command = 'x'\nfile = ['conf', 'conf/bin/b:conf/a']", "two files have the path conf/a"),
        ("command = 'x'\nfile = ['conf', 'conf/a:conf/bin']", "also the folder"),
        ("image = 'x'\nfile = 'conf/a'", "write it as ./app.conf:/etc/app.conf"),
        ("image = 'x'\nfile = 'conf/a:a'", "needs its whole path"),
        ("image = 'x'\nfile = 'conf/a:/a:ro'", "leave out :ro"),
        ("image = 'x'\nfile = 'conf/a:/a,U'", "without a colon or a comma"),
        ("image = 'x'\nfile = 'conf/a:/a'\nvolume = '/srv/a:/a'", "also a volume"),
        ("unit = 'x'\nfile = 'conf/a'", "only a command or a container"),
        ("module = 'm:C'\nfile = 'conf/a'", "only a command or a container"),
        (group(A, above="file = 'conf/a'"), "the whole group has no files"),
    ],
)
def test_a_file_that_cannot_arrive_is_refused(conf: Path, table: str, why: str) -> None:
    assert why in refusal(table, conf.parent)


@pytest.mark.parametrize(
    ("make", "why"),
    [
        (lambda path: path.symlink_to("../outside"), "odd is a link that leaves"),
        (lambda path: path.symlink_to("."), "odd is a link to a directory above"),
        (lambda path: path.symlink_to("gone"), "odd: No such file"),
        (os.mkfifo, "odd is neither"),
        (lambda path: path.write_bytes(bytes(70_000)), "odd does not fit"),
        (lambda path: path.with_name("\udcff").touch(), "is not UTF-8"),
    ],
)
def test_an_odd_file_in_a_directory_is_named(conf: Path, make: Any, why: str) -> None:
    (conf.parent / "outside").touch()
    make(conf / "odd")
    assert why in refusal("command = 'x'\nfile = 'conf'", conf.parent)


def test_a_file_that_nearly_fits_is_named_too(conf: Path) -> None:
    (conf / "a").write_bytes(bytes(65_530))
    assert "largest file is 'a': put large files" in refusal("command = 'x'\nfile = 'a'", conf)


def test_a_private_file_gets_a_warning(conf: Path) -> None:
    notes: list[str] = []
    (conf / "bin/b").chmod(0o700)
    sent(from_table({"command": "x", "file": ["a", "bin"]}), conf, notes)
    (note,) = notes
    assert "bin/b is private here" in note


def test_an_env_file_is_read_as_docker_and_compose_agree(tmp_path: Path) -> None:
    lines = [
        "\ufeffA=1",
        "  # B=2",
        "",
        "export C = a b#c  # comment",
        "D='${x} \\n' # comment",
        'E="a\\n\\"\\${x}\\d',
        '#b"',
        "F=",
        "G=$2y$a=b'",
        "H= # comment",
        "TZ",
        "A=last",
    ]
    (tmp_path / "env").write_text("\r\n".join(lines))
    assert stored("command = 'x'\nenv-file = 'env'", tmp_path).task.environment == {
        "A": "last",
        "C": "a b#c",
        "D": "${x} \\n",
        "E": 'a\n"${x}\\d\n#b',
        "F": "",
        "G": "$2y$a=b'",
        "H": "",
        "TZ": "UTC",
    }


@pytest.mark.parametrize(
    "line", ["=pw", "A B=pw", "A: pw", "A='pw", 'A="pw"x', "A=${pw}", 'A="${pw}"', "pw", "A=\0pw"]
)
def test_a_bad_line_is_refused_by_its_number_without_its_value(line: str) -> None:
    with pytest.raises(UsageError, match=r"^db\.env:3: ") as refused:
        parse_env_file(f"OK='1\n2'\n{line}\nB=2\n", "db.env", {})
    assert "pw" not in str(refused.value)


# --- combinations ---------------------------------------------------------------------------------

ODD = (
    "-x",
    "..",
    "a,b",
    "a:b",
    "a\nb",
    "\0",
    "",
    " ",
    "/",
    "é",
    "[",
    0,
    -1,
    1.5,
    True,
    [],
    {},
    [[]],
)


@pytest.mark.parametrize("seed", range(4))
def test_a_damaged_stack_is_refused_with_one_line_or_survives_the_store(
    seed: int, tmp_path: Path
) -> None:
    (tmp_path / "db.env").write_text("A=1")
    (tmp_path / "Caddyfile").write_text(":443")
    rng = random.Random(seed)
    for _ in range(12):
        shop = tomllib.loads(SHOP)
        tables = [shop, *shop["members"]]
        for _ in range(rng.randint(1, 2)):
            table = rng.choice(tables)
            key, value = rng.choice([item for each in tables for item in each.items()])
            if key != "members" and table.pop(key, None) is None:
                table[key] = value
            elif key != "members" and rng.random() < 0.7:
                table[key] = rng.choice(ODD)
        try:
            program = sent(from_table(shop), tmp_path)
        except UsageError as error:
            why = str(error)
        else:
            why = ""
            again = RECORD.decode(record_bytes(program))
            assert completed(again, name="shop", files=(), size=0) == program
        assert why.isprintable(), shop


def test_the_stack_of_the_manual_is_imported_and_accepted_with_its_edits(tmp_path: Path) -> None:
    """tests/systemd/test_page.py runs it."""
    page = (Path(__file__).parents[5] / "examples/web-stack/README.md").read_text(encoding="utf-8")
    for kind, block in BLOCK.findall(page):
        write_block(tmp_path, kind, block)
        if "muster import-compose" in block:
            outcome = muster("import-compose", str(tmp_path / "compose.yaml"), "--name", "shop")
            assert outcome.code == 0, outcome.stderr
            (tmp_path / "stack.toml").write_text(outcome.out)
    table = tomllib.loads((tmp_path / "stack.toml").read_text())["shop"]
    program = sent(from_table(table), tmp_path)
    app, db, proxy = sorted(program.task.members, key=lambda member: member.name)
    assert program.on_failure == "rollback"
    assert all(member.health is not None for member in (db, app, proxy))
    assert app.environment["DATABASE_URL"] == "postgres://postgres:change-me@db/postgres"
    assert [file.content for file in proxy.files] == [(tmp_path / "Caddyfile").read_bytes()]


@pytest.mark.parametrize(
    ("values", "keep", "warnings"),
    [(["24h", "7d"], (24, 7), 0), (["24h,7d", "48h"], (48, 7), 1), (["7d", "0"], (0, 0), 1)],
)
def test_all_values_of_data_keep_count(values, keep, warnings) -> None:
    add_options(parser := Parser())
    typed = parser.parse_args([f"--data-keep={each}" for each in values])
    for args in (typed, from_table({"data-keep": values})):
        assert (fields_of(args, "data")["keep"], len(take_warnings(args))) == (keep, warnings)


def test_weeks_of_snapshots_are_refused_with_their_days() -> None:
    with pytest.raises(UsageError, match="no weekly snapshots: 28d covers 4w"):
        from_table({"data-keep": "24h,7d,4w"})


def test_a_small_file_is_not_blamed_for_a_large_declaration() -> None:
    settings = ingress.Settings(listen="127.0.0.1")
    proxy = ingress.declaration(settings, address="", user="u", volume="/v", acme_root=b"", on=())
    for program, size, reason in [
        (proxy, 70_000, "its certificates and keys have 70000"),
        (Program(task=Task(command=("x",), files=proxy.task.files)), 70_000, "its secrets have"),
        (Program(task=Task(command=("x" * 70_000,), files=proxy.task.files)), 0, "fit$"),
    ]:
        with pytest.raises(UsageError, match=reason):
            completed(program, name="ingress", files=("a",), size=size)
