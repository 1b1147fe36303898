"""`muster import-compose`. tests/integration/test_compose.py compares it with Compose itself."""

from __future__ import annotations

import os
import random
import re
import subprocess
import tomllib
from collections.abc import Callable
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

import pytest
import yaml

from muster.compose.report import Report
from muster.compose.values import Plain, typed
from muster.compose.variables import interpolated
from testkit.commandline import Outcome, muster
from testkit.compose_projects import write_project

Importer = Callable[..., Outcome]
ROOT = Path(__file__).parents[5]


@pytest.fixture
def imported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Importer:
    """Imports a text as shop/compose.yaml. `files`: others in that directory."""
    (tmp_path / "shop").mkdir()
    monkeypatch.chdir(tmp_path / "shop")

    def run(text: str, *options: str, files: dict[str, str] | None = None) -> Outcome:
        for name, content in {"compose.yaml": text, **(files or {})}.items():
            Path(name).parent.mkdir(parents=True, exist_ok=True)
            Path(name).write_text(content, encoding="utf-8")
            Path(name).chmod(0o644)  # The command warns about private files.
        return muster("import-compose", "compose.yaml", *options, environ={"SHELLS": "shell"})

    return run


def members(outcome: Outcome) -> dict[str, dict[str, Any]]:
    assert outcome.code == 0, outcome.stderr
    (group,) = tomllib.loads(outcome.out).values()
    return {member["name"]: member for member in group["members"]}


def refusals(outcome: Outcome) -> list[str]:
    assert (outcome.code, outcome.out) == (2, "")
    return [line.removeprefix("muster: ") for line in outcome.stderr.splitlines()]


def test_the_example_of_the_manual_becomes_what_it_shows(imported: Importer) -> None:
    page = (ROOT / "docs/programs/compose-files.md").read_text(encoding="utf-8")
    source, shown = (re.findall(rf"(?s)```{kind}\n(.*?)```", page)[0] for kind in ("yaml", "toml"))
    outcome = imported(source, files={".env": "DB_PASSWORD=secret\n", "Caddyfile": ":80"})
    assert tomllib.loads(outcome.out) == tomllib.loads(shown)
    head = outcome.out.partition("\n\n")[0]
    assert "passwords" in head
    assert f"Save it in {Path.cwd()}" in head
    assert all(line in head for line in page.splitlines() if line.startswith("#   "))


def test_the_replicas_of_the_manual_keep_their_counts(imported: Importer) -> None:
    page = (ROOT / "docs/programs/replicas.md").read_text(encoding="utf-8")
    source, uploads = re.findall(r"(?s)```yaml\n(.*?)```", page)
    source = source.replace("build: .", "image: shop")
    outcome = imported(source, "uploads.yaml", files={"uploads.yaml": uploads})
    counts = {name: member.get("replicas") for name, member in members(outcome).items()}
    assert counts == {"migrate": None, "web": 3, "worker": None, "report": None}
    assert "worker: it has no `replicas`, so it runs once" in outcome.out
    assert members(outcome)["web"]["volume"] == ["/mnt/nas/uploads:/app/uploads"]


def test_a_single_worker_with_a_file_does_not_pass_for_a_database(imported: Importer) -> None:
    text = """
    services:
      worker: {image: a, volumes: ["./settings:/settings:ro"]}
      migrate: {image: a}
      web:
        image: a
        scale: 2
        ports: ["80:80"]
        depends_on: {migrate: {condition: service_completed_successfully}}
    """
    assert list(members(imported(text, files={"settings": ""}))) == ["migrate", "web", "worker"]


def test_a_count_of_one_leaves_no_key(imported: Importer) -> None:
    outcome = imported("services: {a: {image: a, scale: 1}, b: {image: b, deploy: {replicas: 1}}}")
    assert not any("replicas" in member for member in members(outcome).values())


@pytest.mark.parametrize("count", [1, 3])
def test_a_proxy_with_its_own_count_stands_before_replicas(imported: Importer, count: int) -> None:
    proxy = f"{{image: a, ports: ['80:80'], depends_on: [web], x-muster: {{replicas: {count}}}}}"
    outcome = imported(f"services: {{proxy: {proxy}, web: {{image: a, scale: 3}}}}")
    assert [int(each["replicas"]) for each in members(outcome).values()] == [3, count]


@pytest.mark.parametrize(
    ("web", "others", "line"),
    [
        ("volumes: [/uploads]", "", "`replicas` cannot share a volume: keep uploads in shared"),
        ("deploy: {replicas: 2}", "", "web: deploy: `deploy.replicas` differs from `scale`"),
        ("x-muster: {cron: '@daily'}", "a: {image: a}", "web: with `cron`, it runs once"),
        ("depends_on: [db]", "db: {image: a}", "web: depends_on: web reaches only the members"),
        (
            "depends_on: {m: {condition: service_completed_successfully}}",
            "m: {image: a, depends_on: [db]}, db: {image: a}",
            "web: depends_on: web reaches only the members on its host, and starts after db",
        ),
        (
            "",
            "nginx: {image: a, ports: ['80:80'], depends_on: [web]}",
            "nginx: deploy.replicas: it would run once, and reach only one web: write 3, or 1",
        ),
    ],
)
def test_replicas_that_cannot_work_get_one_line(
    imported: Importer, web: str, others: str, line: str
) -> None:
    (refusal,) = refusals(imported(f"services: {{web: {{image: a, scale: 3, {web}}}, {others}}}"))
    assert refusal.startswith(line)


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("$A ${A}x $$A $ $1", "a ax $A $ $1"),
        ("${E-d}|${E:-d}|${U-d}|${E+r}|${E:+r}|${U+r}|${E?no}", "|d|d|r|||"),
        ("${U:-${U:-${A}}}|${U-{a}b}|${A:-a}b}", "a|{a}b|ab}"),
    ],
)
def test_variables_are_interpolated_as_by_compose(text: str, value: str) -> None:
    assert interpolated(text, {"A": "a", "E": ""}, Report()) == value


def test_a_number_gets_composes_value_and_a_note(imported: Importer) -> None:
    assert [typed(Plain(each)) for each in ("22:22", "no", "1e3", "089")] == [
        "22:22",
        "no",
        "1000",
        "89",
    ]
    outcome = imported("services: {a: {image: a, environment: {M: 0755, Q: '0755', U: $U}}}")
    assert members(outcome)["a"]["env"] == {"M": "493", "Q": "0755", "U": ""}
    for note in ("a: `environment`: M is 493, not 0755", "$U: this variable is not set"):
        assert note in outcome.stderr
        assert f"# - {note}" in outcome.out


def test_an_env_file_that_is_named_twice_counts_at_its_first_place(imported: Importer) -> None:
    text = "services: {a: {image: a, env_file: [one, two, one]}}"
    assert members(imported(text, files={"one": "V=1", "two": "V=2"}))["a"]["env"] == {"V": "2"}


def test_only_a_list_takes_variables_from_an_included_env_file(imported: Importer) -> None:
    part = "services: {a: {image: a, environment: [V]}, b: {image: b, environment: {V: }}}"
    files = {"part/compose.yaml": part, "part/.env": "V=1"}
    found = members(imported("include: [part/compose.yaml]", files=files))
    assert [member.get("env") for member in found.values()] == [{"V": "1"}, None]


def test_options_choose_files_variables_profiles_and_names(imported: Importer) -> None:
    text = """
    services:
      a: {image: "a:${TAG}", ports: ["80:80"], volumes: [vol:/v], environment: [SHELLS]}
      b: {image: b, profiles: [debug], cap_add: [CAP_NET_ADMIN, CHOWN]}
      c: {image: c, profiles: [tools]}
    volumes: {vol: }
    """
    files = {".env": "TAG=1", "prod.env": "TAG=2\nSHELLS=file", "compose.override.yaml": "wrong"}
    files["prod.yaml"] = "services: {a: {ports: !override ['81:80']}}"
    options = "prod.yaml --env-file prod.env --profile debug --name store --data /data/x/"
    outcome = imported(text, *options.split(), files=files)
    a, _ = members(outcome).values()
    assert (a["image"], a["port"]) == ("docker.io/library/a:2", {"tcp-81": "81:80"})
    assert a["env"] == {"SHELLS": "shell"}
    assert tomllib.loads(outcome.out)["store"]["data"] == "/data/x"
    assert '#   privileges = ["NET_ADMIN"]\n' in outcome.out
    assert ' shop_vol)" /data/x/vol\n' in outcome.out
    assert "compose.override.yaml is not read" in outcome.stderr
    assert "c: left out by `profiles`" in outcome.stderr


def test_a_member_that_is_waited_for_starts_after_those_that_it_may_need(
    imported: Importer,
) -> None:
    text = """
    x-check: &check {image: a, healthcheck: {test: [CMD, a-check-with-a-name, %s]}}
    services:
      web:
        image: a
        depends_on:
          migrate: {condition: service_completed_successfully}
          api: {condition: service_healthy}
          db: {condition: service_healthy}
      migrate: {image: a}
      api: {<<: *check, environment: {URL: "postgres://db:5432"}}
      db: *check
      cache: *check
    """
    found = members(imported(text % ("long" * 20)))
    assert list(found) == ["cache", "db", "api", "migrate", "web"]
    assert [name for name in found if "await-health" in found[name]] == ["cache"]
    assert [name for name in found if "once" in found[name]] == ["migrate"]


@pytest.mark.parametrize(
    ("mailer", "db", "order"),
    [
        ("", "", "db web mailer"),
        ("depends_on: [db]", "", "db web mailer"),
        ("depends_on: [db], volumes: ['spool:/spool']", "", "db web mailer"),
        ("volumes: ['spool:/spool']", "", "mailer db web"),
        ("ports: ['25:25']", "", "mailer db web"),
        ("", "depends_on: [mailer]", "mailer db web"),
        ("", "environment: {SMTP: 'mailer:25'}", "mailer db web"),
    ],
)
def test_a_service_follows_the_server_unless_the_start_may_need_it(
    imported: Importer, mailer: str, db: str, order: str
) -> None:
    text = f"""
    volumes: {{spool: }}
    services:
      cache: {{image: a}}
      mailer: {{image: a, restart: always, {mailer}}}
      db: {{image: a, {db}}}
      web:
        image: a
        ports: ["80:80"]
        environment: {{SMTP: mailer}}
        depends_on: {{db: {{condition: service_healthy}}, cache: {{condition: service_started}}}}
    """
    assert list(members(imported(text))) == ["cache", *order.split()]


def test_a_worker_with_the_uploads_follows_the_nginx_of_a_start_first_service(imported):
    text = """
    volumes: {uploads: }
    services:
      web: {image: app, volumes: ["uploads:/u"], x-muster: {start-first: true}}
      worker: {image: app, volumes: ["uploads:/u"]}
      nginx: {image: nginx, ports: ["80:80"], depends_on: {web: {condition: service_healthy}}}
    """
    assert list(members(imported(text))) == ["web", "nginx", "worker"]


@pytest.mark.parametrize(
    ("keys", "policy"),
    [
        ("", "on-failure"),
        ("restart: no", "no"),
        ("restart: 'on-failure:3'", "on-failure"),
        ("restart: unless-stopped", "alone"),
        ("deploy: {restart_policy: {condition: none}}, restart: always", "no"),
        ("deploy: {restart_policy: {condition: on-failure}}", "on-failure"),
        ("deploy: {restart_policy: {delay: 5s}}", "alone"),
    ],
)
def test_a_service_keeps_its_restart_policy_and_holds_up_no_other(
    imported: Importer, keys: str, policy: str
) -> None:
    seed = members(imported(f"services: {{seed: {{image: a, {keys}}}, db: {{image: b}}}}"))["seed"]
    assert (seed["restart"], seed["await-health"], "once" in seed) == (policy, False, False)


def test_the_images_health_check_runs_where_compose_would_run_it(imported: Importer) -> None:
    text = """
    services:
      disabled: {image: a, healthcheck: {disable: true}}
      none: {image: a, healthcheck: {test: [NONE]}}
      db: {image: a, healthcheck: {interval: 2s}}
      web: {image: a, depends_on: {db: {condition: service_healthy}}}
    """
    found = members(imported(text)).values()
    assert [{key: each[key] for key in each if "health" in key} for each in found] == [
        {},
        {},
        {"health": "image", "health-interval": "2s"},
        {"health": "image"},
    ]


def test_a_secret_goes_only_to_the_services_that_name_it(imported: Importer) -> None:
    text = """
    services:
      db: {image: a, secrets: [key]}
      app: {image: a, secrets: [{source: key, target: password}]}
      proxy: {image: a}
      crowded: {image: a, secrets: [key], volumes: ["./key.txt:/run/secrets/more:ro"]}
    secrets: {key: {file: key.txt}}
    """
    outcome = imported(text, files={"key.txt": "hunter2"})
    assert [(each.get("secret"), "file" in each) for each in members(outcome).values()] == [
        (["key=./key.txt"], False),
        (["password=./key.txt"], False),
        (None, False),
        (None, True),
    ]
    assert re.findall(r"(\w+): `secrets`.* NOT secret", outcome.stderr) == ["crowded"]
    assert "hunter2" not in outcome.out


def test_secrets_leave_less_capacity_for_files(imported: Importer) -> None:
    text = (
        "services: {a: {image: a, secrets: [k], volumes: ['./f:/f:ro']}}\nsecrets: {k: {file: k}}"
    )
    member = members(imported(text, files={"k": "k" * 40_000, "f": "f" * 40_000}))["a"]
    assert (member["secret"], member["volume"]) == (["k=./k"], ["/srv/shop/project/f:/f:ro"])


def test_a_service_may_use_the_network_of_its_host(imported: Importer) -> None:
    host = "a: {image: a, network_mode: host, ports: ['80:80'], container_name: box}"
    for others, network in (("", None), ("b: {image: b}", "private")):
        outcome = imported(f"services: {{{host}, {others}}}")
        member = members(outcome)["a"]
        assert (member["network"], member.keys() & {"port", "alias"}) == ("host", set())
        assert tomllib.loads(outcome.out)["shop"].get("network") == network
        assert "a: `ports` is ignored" in outcome.stderr


@pytest.mark.parametrize(
    ("keys", "why"),
    [
        ("network_mode: 'service:b'", "network_mode: expected host, none or bridge"),
        ("network_mode: host, networks: [default]", "network_mode: it cannot be combined"),
        ("deploy: {restart_policy: {condition: often}}", "deploy: restart_policy: expected"),
    ],
)
def test_an_unknown_mode_or_policy_gets_one_line(imported: Importer, keys: str, why: str) -> None:
    (line,) = refusals(imported(f"services: {{a: {{image: a, {keys}}}}}"))
    assert line.startswith(f"a: {why}")


@pytest.mark.parametrize(
    ("version", "later"), [(":7", ":8"), ("", ":8"), (f"@sha256:{'a' * 64}", f"@sha256:{'b' * 64}")]
)
def test_the_suggested_settings_allow_later_versions_but_no_other_image(
    imported: Importer, version: str, later: str
) -> None:
    name = "r.example:5000/shop"
    out = imported(f"services: {{a: {{image: '{name}{version}'}}}}").out
    patterns = tomllib.loads(re.findall("images = .*", out)[0])["images"]
    images = (name + version, name + later, f"{name}-other:7")
    allowed = [any(fnmatchcase(image, each) for each in patterns) for image in images]
    assert allowed == [True, True, False]


def test_a_route_is_suggested_only_for_a_web_port(imported: Importer) -> None:
    text = "services: {db: {image: a, ports: ['5432:5432']}, web: {image: a, ports: ['81:8000']}}"
    found = tomllib.loads(imported(text).out.replace("# route =", "route ="))["shop"]["members"]
    assert [member.get("route") for member in found] == [None, ["www.example.org:8000"]]


def test_a_service_can_have_a_wildcard_route(imported: Importer) -> None:
    rules = "route: '*.a.test:8000', allow-from: {'*.a.test/admin': 10.0.0.0/8}"
    text = f"services: {{db: {{image: a}}, web: {{image: a, x-muster: {{{rules}}}}}}}"
    members = tomllib.loads(imported(text).out)["shop"]["members"]
    (web,) = (each for each in members if each["name"] == "web")
    assert web["route"] == "*.a.test:8000"
    assert web["allow-from"] == {"*.a.test/admin": "10.0.0.0/8"}


def test_the_head_begins_with_what_needs_a_decision(imported: Importer) -> None:
    text = """
    services:
      a:
        image: a
        restart: always
        tty: true
        secrets: [{source: key, target: /etc/key}]
        volumes: [./acme.json:/acme.json, ./absent:/absent, ./large:/large:ro]
    secrets: {key: {file: key}}
    """
    outcome = imported(text, files={"key": "k", "acme.json": "{}", "large/f": "x" * 70_000})
    expected = (
        "/etc/key is NOT secret",
        "acme.json is read-only now: .*directory",
        "absent is not here",
        "large is too large for the declaration",
        "`tty` is ignored",
    )
    assert all(map(re.search, expected, outcome.stderr.splitlines())), outcome.stderr
    assert "#   mkdir -p /srv/shop/project/absent\n" in outcome.out
    assert not re.search("cp -aT.*absent", outcome.out)


def test_the_suggested_rollback_has_all_that_it_needs(imported: Importer) -> None:
    check = "healthcheck: {test: [CMD, a], start_period: 10m}"
    out = imported(f"services: {{a: {{image: a, volumes: [/v], {check}}}}}").out
    block = out.partition("uncomment these lines together:\n")[2].partition("\n\n")[0]
    assert tomllib.loads(re.sub("(?m)^# ", "", block)) == {
        "on-failure": "rollback",
        "healthy-within": "840s",
        "max-loss": "840s",
    }


def test_the_printed_commands_bring_the_data_to_where_it_is_mounted(
    imported: Importer, tmp_path: Path
) -> None:
    text = """
    services:
      a: {image: a, volumes: [db:/db, "./it's here:/up", ./large:/large:ro, ./small:/small:ro]}
    volumes: {db: }
    """
    files = {"it's here/.f": "upload", "large": "x" * 70_000, "small": "s", "shop_db/f": "rows"}
    files["bin/docker"] = '#!/bin/sh\n[ "$1" = compose ] || echo "$PWD/$5"'
    outcome = imported(text, "--data", str(tmp_path / "data"), files=files)
    Path("bin/docker").chmod(0o755)
    Path("shop_db").chmod(0o700)
    commands = re.findall(r"(?m)^#   ((?:docker|mkdir|cp) .*)", outcome.out)
    path = f"{Path.cwd()}/bin:{os.defpath}"
    subprocess.run(["/bin/sh", "-ec", "\n".join(commands)], env={"PATH": path}, check=True)
    member = members(outcome)["a"]
    db, uploads, large = (tmp_path / "data" / each.split(":")[0] for each in member["volume"])
    assert ((db / "f").read_text(), db.stat().st_mode & 0o777) == ("rows", 0o700)
    assert ((uploads / ".f").read_text(), large.read_text()) == ("upload", files["large"])
    assert member["file"] == ["./small:/small"]


def test_all_refusals_come_at_once_with_service_and_key(imported: Importer) -> None:
    text = """
    services:
      a: {build: ., privileged: true, ports: [80], imgae: a, command: a && b}
      b: {image: b, volumes: [/var/run/docker.sock:/s:ro, /mnt/b:/b, out:/o], user: "${U:?name it}"}
      c: {image: c, depends_on: [d, e], deploy: {replicas: 0}, cap_add: [FLY], env_file: no.env}
      d: {image: d, depends_on: [c], networks: {default: {ipv4_address: 10.0.0.2}}}
    volumes: {out: {external: true}}
    """
    expected = (
        *("b: user: the variable U needs a value: name it", "a: build: each host must pull"),
        *("a: privileged: it depends on one host", "a: ports: Docker would choose"),
        *(
            "a: imgae: muster has nothing like this key (did you mean image?)",
            "a: command: no shell",
        ),
        *(
            "c: env_file: /",
            "c: deploy: a member runs at least once",
            "d: networks: default: a member",
        ),
        *("c: depends_on: there is no service e", "c, d: depends_on: they wait for a cycle"),
        *("b: volumes: /var/run/docker.sock: no Docker", "b: volumes: /mnt/b is writable"),
        *("b: volumes: out is external", "c: 'FLY' is no capability"),
    )
    lines = refusals(imported(text))
    assert len(lines) == len(expected)
    assert all(map(str.startswith, lines, expected)), lines


LAUGHS = "x-0: &0 [ha]\n" + "".join(f"x-{n + 1}: &{n + 1} [{f'*{n}, ' * 9}]\n" for n in range(12))
CHAIN = "x-0: &0 a\n" + "".join(f"x-{n + 1}: &{n + 1} [*{n}]\n" for n in range(99))
SERVICE = "services: {a: {image: a}}\n"


@pytest.mark.parametrize(
    ("text", "env", "why"),
    [
        (LAUGHS, "", "expand to over 8 MiB"),
        (SERVICE, "A=ha\n" + "A=$A$A$A$A\n" * 40, "expand to over 8 MiB"),
        ("x-a: " + "[" * 50, "", "compose.yaml:1: it is nested more than 40 deep"),
        (CHAIN, "", "nested more than 40 deep"),
        (SERVICE, f"A={'${U:-' * 50}{'}' * 50}", ".env:1: variables are nested"),
        ("x-a: &a [*a]", "", "no complete anchor &a"),
        (f"{SERVICE}include: [compose.yaml]", "", "compose.yaml includes itself"),
        (SERVICE * 2, "", "compose.yaml:2: the key services is there twice"),
        ("a: b\n\tc: d", "", "compose.yaml:2: not valid YAML"),
        ("a: !!python/object b", "", "the tag !!python/object is not supported"),
        (SERVICE, "A=1\nB='open", ".env:2: its ' is not closed"),
        (SERVICE, "# old\rA=1\r", "its lines end with carriage returns"),
        ("", "", "it has no services"),
    ],
    ids=lambda value: value[:12],
)
def test_a_broken_or_boundless_file_gets_one_line(
    imported: Importer, text: str, env: str, why: str
) -> None:
    (line,) = refusals(imported(text, files={".env": env}))
    assert why in line


ODD = (
    None,
    "",
    "x",
    "-1",
    "a\0b",
    "a\nb",
    "/",
    "..",
    "$",
    "9" * 5000,
    [],
    [None],
    [[]],
    [{}],
    {},
    {"x": []},
)


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(100))
def test_a_value_of_the_wrong_kind_is_taken_or_refused(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    file = write_project(tmp_path, seed) / "compose.yaml"
    document = yaml.load(file.read_text(encoding="utf-8"), Loader=yaml.BaseLoader)
    containers = [document]
    for each in containers:  # it grows
        children = each.values() if isinstance(each, dict) else each
        containers += [child for child in children if child and not isinstance(child, str)]
    for container in rng.sample(containers, 3):
        keys = list(container) if isinstance(container, dict) else range(len(container))
        container[rng.choice(keys)] = rng.choice(ODD)
    file.write_text(yaml.safe_dump(document), encoding="utf-8")
    outcome = muster("import-compose", str(file), environ={"HOME": "/home/a", "FROM_SHELL": "x"})
    assert refusals(outcome) if outcome.code else members(outcome)


def test_a_directory_and_a_tmpfs_hide_the_files_of_the_image(imported: Importer) -> None:
    """nginx served the image's default.conf instead of the site in the mounted conf.d."""
    text = """
services:
  web:
    image: nginx
    tmpfs: [/run, "/tmp:size=1m", "/copy:tmpcopyup"]
    volumes: ["./conf.d:/conf.d:ro", "./conf.d/site:/site:ro", {type: tmpfs, target: /cache}]
"""
    assert members(imported(text, files={"conf.d/site": "mine"}))["web"]["tmpfs"] == [
        *("/run:notmpcopyup", "/tmp:size=1m,notmpcopyup", "/copy:tmpcopyup"),
        *("/conf.d:ro,mode=755,notmpcopyup", "/cache:notmpcopyup"),
    ]


def test_the_mode_of_a_config_makes_it_executable(imported: Importer) -> None:
    """A script under `content` ended with "Permission denied"."""
    text = """
services:
  web:
    image: web
    configs:
      - {source: hook, target: /a, mode: 0555}
      - {source: hook, target: /b, mode: "500"}
      - {source: hook, target: /c}
configs: {hook: {content: "#!/bin/sh"}}
"""
    outcome = imported(text)
    files = members(outcome)["web"]["inline-file"]
    assert [each.get("executable") for each in files] == [True, True, None]
    assert members(outcome)["web"]["permissions"] == {"/b": "0:0:0500"}


def test_a_missing_source_is_refused_if_it_may_not_be_created(imported: Importer) -> None:
    """A checkout lacked an ignored directory, and the service ran with an empty one."""
    mount = "{type: bind, source: ./rules, target: /rules, bind: {create_host_path: false}}"
    text = f"services: {{web: {{image: web, volumes: [{mount}]}}}}"
    assert refusals(imported(text)) == [
        "web: volumes: ./rules does not exist, and `create_host_path` is false"
    ]
    assert members(imported(text, files={"rules/one": "1"}))
