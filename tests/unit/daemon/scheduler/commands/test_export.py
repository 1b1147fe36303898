"""`muster export` and `muster apply`, against the real handlers on the model of a cluster."""

from __future__ import annotations

import json
import random
import tomllib
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest
import trio
from msgspec.structs import replace

from muster.scheduler.commands.declaring import declared, from_table
from muster.store.handlers.stored_records import StoredRecords
from muster_protocol.access.rights import rights_of
from muster_protocol.control.declarations import DeclarationItem
from muster_protocol.errors import UsageError
from muster_protocol.programs import images, pools
from muster_protocol.programs.options import TABLE_OPTIONS
from muster_protocol.programs.records import DECODERS, PROGRAMS, Dependencies, record_bytes
from testkit.commandline import muster
from testkit.fake_daemon import Stream
from testkit.program_cluster import ME, ProgramsDaemon

PIECES = (
    '"',
    '"""',
    "'",
    "\\",
    "\n",
    "\r\n",
    "\t",
    " ",
    "#",
    "=",
    "é😀",
    "\x7f",
    "0x1F",
    "--",
    "$A",
)


class Site:
    """A cluster, and the commands that talk to it."""

    def __init__(self, daemon):
        self.model = ProgramsDaemon()
        self.model.answer_at(daemon)
        self.muster = partial(muster, "--socket", str(daemon.path))

    def ask(self, method, **params):
        return trio.run(partial(self.model.ask, method, **params))

    def put(self, name, table):
        """Resolving packages needs an index, so the lock of `deps` is made up."""
        plain = {key: table[key] for key in table if key not in ("deps", "project")}
        fields = declared(name, from_table(plain), Mock(environ={"TZ": "Asia/Tokyo"}))
        program = fields["program"]
        for blob in fields.pop("blobs", ()):
            trio.run(self.model.record_blob, name, blob.digest, blob.size)
        if "deps" in table:
            program = replace(program, task=replace(program.task, deps=Dependencies()))
            fields = {"code": b"project", **fields, "lock": b"lock", "program": program}
        result = self.ask("programs.put", replace=True, **fields)
        if "pool" in table:
            self.ask("programs.put", name=f"{name}.queue", program=pools.queue_program(program))
        return result

    def stored(self):
        items = self.ask("programs.export")
        return {item.name: DECODERS[PROGRAMS].decode(item.record) for item in items}

    def export(self, *argv):
        done = self.muster("export", *argv)
        assert (done.code, done.stderr) == (0, ""), done.stderr
        return done.out

    def apply(self, text, *argv):
        Path("elsewhere/all.toml").write_text(text)
        return self.muster("apply", "elsewhere/all.toml", *argv)


@pytest.fixture
def site(daemon, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("elsewhere").mkdir()
    Path("key").write_text("hunter2")
    Path("a.env").write_text("FROM=file\n")
    Path("binary").write_bytes(bytes(range(256)))
    Path("binary").chmod(0o755)
    Path("cart.py").write_text("import muster\nclass Cart(muster.Agent): pass\n")
    return Site(daemon)


def generated(rng, n):
    """A random table. The daemon refuses some of these."""

    def one(*values):
        return rng.choice(values)

    def text():
        return "".join(rng.choices(PIECES, k=rng.randrange(6)))

    def time():
        return one(5, 90, "1.1h", "7m", "1d", str(rng.uniform(1, 999)))

    def some(options, share=0.3):
        return {key: value for key, value in options.items() if rng.random() < share}

    def process(root=""):
        check = one("80", "http://a:b@c/d", f"test {text()}", {"command": ["/bin/sh", "-c", "80"]})
        health = {"health": check} | some({
            "health-interval": time(), "health-timeout": time(), "health-failures": 7,
            "health-start-period": one(0, 60, time()),
        })  # fmt: skip
        return one({}, health) | some({
            "user": "www", "env": {"A": text(), "a.b c": text(), "text": text()},
            "env-file": "a.env", "file": f"binary:{root}z", "stop-after": time(),
            "inline-file": [{"path": f"{root}a/b", "text": text()}],
            "memory": one("200M", "1.1G"), "cpus": one(0.5, 2), "artifact": {"my-model": "binary"},
        })  # fmt: skip

    def command():
        options = some({"directory": "/a b", "port": {"web": 80}, "kill-mode": "mixed"})
        return {"command": ["serve", text(), text()]} | process() | options

    def container(k=0):
        ports = [f"a{k}=8{k}:80", f"b{k}=8{k}:80", f"a{k}=9{k}", f"u=7{k}/udp", f"l=[::1]:6{k}"]
        return {"image": f"example.org/shop:{k}"} | process("/") | some({
            "command": ["x", text()], "port": rng.sample(ports, 3), "volume": ["/srv/v:/v:ro"],
            "entrypoint": one([], ["sh", text()]), "hostname": "h", "init": True,
            "stop-signal": "int", "shm-size": "0.3M", "tmpfs": "/t", "read-only": True,
            "cap-add": "cap_kill", "cap-drop": "ALL", "security-opt": "no-new-privileges:true",
            "pids-limit": 9, "ulimit": "nofile=9", "route": [f"{n}.{k}.test:80", f"{n}.{k}.Lan:81"],
        }) | one({}, {}, {
            "route": f"{n}.{k}.test/api:80", "redirect": f"w{n}.{k}.test=example.org",
            "allow-from": f"{n}.{k}.test/api/a=10.0.0.0/8,::1",
        })  # fmt: skip

    volume = {"data": [f"/srv/{n}/", f"/var/{n}"][: one(1, 2)]} | some({
        "data-every": time(), "data-replicas": one(0, 2), "max-loss": one(0, time()),
        "data-from": "h1",
    }, 0.6)  # fmt: skip
    btrfs = {"data-engine": "btrfs", "data-size": "1.5G"} | some(
        {"data-keep": one("3h", "1h,7d"), "data-nocow": True, "data-treelog": True}, 0.6
    )
    volume |= one({}, btrfs)
    schedule = {"cron": one("@daily", "1 2 * * *")} | some(
        {"zone": "Europe/Berlin", "random-delay": time(), "if-running": "wait"}, 0.7
    )
    job = some({"retry": True, "time-limit": time(), "like-cron": True})
    agent = some({"keyed": True, "start-within": time(), "target": "99% in 100ms", "quota": "5M"})
    first = some({"alias": "www", "await-health": False, "secret": {"own": "key"}}, 0.6)
    first |= {"restart": one("group", "alone", "on-failure", "no"), "health": one("80", "image")}
    rules = {"internal": True, "permissions": {"/run/secrets/b": "1:2:0400"}, "restart-with": "a"}
    stack = [container(1) | first | {"name": "a"}, container(2) | rules | {"name": "b"}]
    counted = [container(k) | {"name": f"m{k}"} | some({"replicas": 4 - k}, 0.7) for k in (1, 2)]
    address = {"address": f"192.0.2.{n + 1}/24"}
    return one(
        command() | one({}, address), command() | volume, command() | schedule | job,
        command() | one({"once": True}, {"at-boot": True}) | job,
        container() | some({"network": "host"}), address | {"where": f"test {text()}"},
        {"unit": f"u{n}"} | some({"stop-after": time()}),
        {"members": stack, "network": "private"} | one({}, volume),
        {"members": [{"name": "m", "command": "a", "migration": True}, *counted]},
        {"units": [f"u{n}"], "members": [{"command": "a", "once": True}, command(), container()]},
        {"members": [command(), {"command": "a", "migration": True}, container()]},
        {"command": "cart.py"} | agent | process() | some({"deps": True}),
        {"module": "a.b:C", "python": "/bin/python"} | agent,
        {"command": "serve", "deps": True, "project": "."},
        {"pool": "cart.py"} | some({"processes": 2, "deps": True}, 0.6),
    ) | some({
        "secret": {"a.key": "key", "b": "binary"}, "may": "use:a*", "gpus": 1, "replicas": 2,
        "everywhere": True, "on": "h1,h2", "prefer": "h2", "label": {"a": text()},
        "needs-mount": "/mnt", "balance": True, "fence": True, "when-alone": "keep",
        "healthy-within": time(), "on-failure": one("pause", "rollback"), "email-to": "a@b.org",
    }, 0.1)  # fmt: skip


def keys_of(table):
    return {key for each in (table, *table.get("members", ())) for key in each}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_export_and_apply_change_nothing_for_generated_programs(site, seed):
    rng = random.Random(seed)
    used = {"push", "stored-image", "secret-env"}  # compose/commands/test_apply.py exports these
    used |= {"trusted-proxy", "tcp-balancer"}  # and integration/test_ingress_rules.py these
    used |= {"second-address"}  # and ingress/test_second_address.py this one
    used |= {"start-first"}  # and the last test of this file
    for n in range(250):
        table = generated(rng, n)
        try:
            site.put(f"p.{n}", table)
        except UsageError:
            continue
        used |= keys_of(table)
    for name, program in site.stored().items():
        digests = dict.fromkeys(images.containers(program.task), "sha256:" + "a" * 64)
        lived = replace(
            images.pinned(program, digests),
            is_wanted=rng.random() < 0.8,
            is_paused=program.has_schedule and rng.random() < 0.3,
        )
        trio.run(StoredRecords(site.model.node).write, PROGRAMS + name, record_bytes(lived))
    before = site.stored()
    text = site.export()
    assert "hunter2" not in text
    tables = tomllib.loads(text)
    assert tables == json.loads(site.export("--json"))["programs"]
    plan = json.loads(site.apply(text + '[new]\ncommand = "a"', "--prune", "--json").out)
    outcomes = {step["name"]: step["outcome"] for step in plan["programs"]}
    assert outcomes == dict.fromkeys(before, "unchanged") | {"new": "created"}
    for name, table in tables.items():  # that was only the plan, which waits for no program
        site.put(name, table)
        used |= keys_of(table) & {"stored-code", "stored-deps", "stored-artifact", "stopped"}
    assert site.stored() == before
    assert {option.key for option in TABLE_OPTIONS} - used == set()


def test_a_marker_keeps_a_secret_while_another_changes_and_omitting_it_removes_it(site):
    def put(**secrets):
        return site.put("web", {"command": "a", "secret": secrets}).outcome

    put(a="key", b="key")
    assert put(a={"stored": True}, b="binary") == "changed"
    assert put(a="key", b="binary") == "unchanged"
    put(b={"stored": True})
    assert site.stored()["web"].task.secrets == ("b",)
    with pytest.raises(UsageError, match="no stored secret 'a'"):  # though the history has it
        put(a={"stored": True})


@pytest.mark.parametrize(
    ("name", "line", "error"),
    [
        ("copy", "secret.a.stored = true", "there is no stored secret 'a'"),
        ("web", "secret.b.stored = true", "there is no stored secret 'b'"),
        ("web", 'secret.".token".stored = true', "no name for a secret"),
        ("web", 'secret."../bank/a".stored = true', "no name for a secret"),
        ("web", "secret.a.stored = false", "secret.a: name its file, or write"),
        ("web", 'secret.a.stored = "true"', "secret.a: name its file, or write"),
        ("web", "stopped = true", "it is not stopped"),
        ("web", f'stored-deps = "{"a" * 64}"', "there is no stored code"),
        ("web", f'stored-code = "{"a" * 64}"', "needs a `module`"),
        ("web", f'deps = true\nstored-deps = "{"a" * 64}"', "to upload new code"),
        ("web", 'stored-artifact.m = "a"', "is not a digest"),
        ("web", 'stored-code = "a"', "is not a digest"),
        ("web", 'inline-file = [{path = "a"}]', "either `text` or `base64`"),
        ("web", 'inline-file = [{path = "a", base64 = "!"}]', "inline-file: Invalid base64"),
        ("web", 'inline-file = [{path = "../a", text = ""}]', "../a"),
    ],
)
def test_a_wrong_reference_gets_one_line(site, name, line, error):
    site.put("web", {"command": "a", "secret": {"a": "key"}, "may": "use:a"})
    before = site.stored()
    done = site.apply(f'[{name}]\ncommand = "a"\n{line}', "--yes")
    assert done.code == 2
    assert error in done.stderr.splitlines()[0]
    assert site.stored() == before


def test_a_stopped_program_is_created_and_changed_without_a_start(site):
    for command in ("a", "b"):
        assert site.apply(f'[web]\ncommand = "{command}"\nstopped = true', "--yes").code == 0
        site.model.run(20.0)
        assert site.stored()["web"].task.command == (command,)
        assert not site.model.cluster.running()
    site.ask("programs.rollback", name="web", to=1)
    site.model.run(20.0)
    assert site.model.cluster.running()


def test_a_name_exports_one_program_or_a_pool_with_its_queue(site):
    site.put("a", {"pool": "cart.py"})
    site.put("ab", {"command": "a"})
    assert list(tomllib.loads(site.export("a"))) == ["a", "a.queue"]
    assert site.export("ab") == '[ab]\ncommand = ["a"]\non-failure = "pause"\n'
    assert "no program" in site.muster("export", "b").stderr


def test_only_programs_that_the_caller_may_deploy_are_exported(site, daemon):
    for name in ("mine", "seen", "hidden"):
        site.put(name, {"command": "a"})
    caller = replace(ME, rights=rights_of(["deploy:mine", "view:seen"]))
    daemon.answers("programs.export", Stream(site.ask("programs.export", caller=caller)))
    done = site.muster("export")
    assert list(tomllib.loads(done.out)) == ["mine"]
    assert "seen is left out" in done.stderr
    assert "hidden" not in done.stderr


@pytest.mark.parametrize(
    ("task", "reason"),
    [
        ({"command": ["a"], "stop_within_s": 0.0}, "would refuse it: stop-after"),
        ({"where": ["test", "a"], "address": "192.0.2.1/24"}, "would change its where"),
        ({"command": ["a"], "future": 1}, "needs a newer muster"),
    ],
)
def test_what_no_file_can_express_is_reported(site, daemon, task, reason):
    item = DeclarationItem(name="web", record=msgspec.msgpack.encode({"task": task}))
    daemon.answers("programs.export", Stream([item]))
    done = site.muster("export")
    assert (done.code, reason in done.stderr, reason in done.out) == (1, True, True)


def test_a_command_that_begins_with_two_dashes_keeps_them(site):
    site.put("web", {"image": "example.org/tini:1", "command": ["--", "--", "serve"]})
    assert site.stored()["web"].task.command == ("--", "serve")
    assert site.put("web", tomllib.loads(site.export())["web"]).outcome == "unchanged"


def test_a_copy_of_an_exported_pool_cannot_take_the_jobs_of_the_original(site):
    site.put("a", {"pool": "cart.py"})
    text = site.export().replace("[a]", "[b]").replace("a.queue", "b.queue")
    assert 'write env.MUSTER_POOL = "b"' in site.apply(text).stderr
    assert "create b: pool" in site.apply(text.replace('"a"', '"b"')).out


@pytest.mark.slow
def test_commands_work_when_the_declarations_do_not_fit_one_reply(site):
    Path("large").write_text("x" * 60_000)
    for n in range(19):
        site.put(f"p{n}", {"command": "a", "file": "large", "stopped": True})
    site.model.run(5.0)
    for done in (site.muster("ps"), site.apply(site.export()), site.muster("rm", "p0")):
        assert done.code == 0, done.stderr
    whole = site.stored()["p1"]
    assert site.ask("programs.list", name="p1").programs[0].program == whole
    limited = replace(ME, rights=rights_of(["deploy:p1"]))
    assert site.ask("programs.list", caller=limited).programs[0].program == whole
    hidden = site.ask("programs.list").programs[0].program
    with pytest.raises(UsageError, match="hidden"):
        site.ask("programs.put", name="p1", program=hidden, replace=True)


def test_the_export_of_a_job_warns_that_another_cluster_would_run_it(site):
    site.put("web", {"command": "serve"})
    assert "runs it at once" not in site.export()
    site.put("seed", {"command": "seed", "once": True})
    assert "runs it at once" in site.export()


@pytest.mark.parametrize("volume", [{}, {"data": "/srv/web"}])
def test_export_and_apply_change_nothing_for_a_container_that_starts_first(site, volume):
    table = {"image": "localhost/web", "health": "127.0.0.1:80", "route": "web.test:80"}
    site.put("web", table | volume | {"start-first": True})
    before = site.stored()
    exported = tomllib.loads(site.export())["web"]
    assert exported["members"][0]["start-first"] is True
    site.put("web", exported)
    assert site.stored() == before
