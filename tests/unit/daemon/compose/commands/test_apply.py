"""`muster apply compose.yaml`, against the model of a cluster, with a fake Docker."""

from __future__ import annotations

import contextlib
import re
import shutil
import tomllib
from functools import partial
from pathlib import Path

import pytest
import trio
from msgspec.structs import replace

from muster.compose import deployment, short_names
from muster.scheduler.handlers.versions import Versions
from muster.store.handlers.stored_records import StoredRecords
from muster_protocol.access.rights import rights_of
from muster_protocol.base.features import MEMBER_RULES
from muster_protocol.errors import Refused
from muster_protocol.programs.members import changed_members
from muster_protocol.programs.records import (
    DECODERS,
    PROGRAMS,
    Container,
    Program,
    PushedImage,
    Task,
)
from muster_protocol.programs.releases import released
from muster_protocol.programs.requirements import required_features
from testkit.commandline import muster
from testkit.image_archives import fake_docker, saved_image
from testkit.program_cluster import ProgramsDaemon

ROOT = Path(__file__).parents[5]


class Project:
    def __init__(self, daemon, engine):
        self.model = ProgramsDaemon()
        self.model.answer_at(daemon)
        self.engine = engine
        environ = fake_docker(engine, saved_image([b"base", b"code"])) | {"DB_PASSWORD": "p"}
        self.environ = environ
        self.muster = partial(muster, "--socket", str(daemon.path), environ=environ)

    @contextlib.contextmanager
    def uploaded(self, _context, name, blobs):
        for blob in blobs:
            trio.run(self.model.record_blob, name, blob.digest, blob.size)
        yield

    def apply(self, text, *options, code=0):
        Path("compose.yaml").write_text(text)
        done = self.muster("apply", "compose.yaml", *options)
        assert done.code == code, done.stderr
        return done.out + done.stderr

    def stored(self):
        [item] = trio.run(self.model.ask, "programs.export")
        return DECODERS[PROGRAMS].decode(item.record)

    def give_architectures(self, architectures):
        async def overview(*args, **options):
            seen = await ProgramsDaemon.overview(self.model, *args, **options)
            by_name = sorted(seen.hosts, key=lambda host: self.model.cluster.names[host.node])
            pairs = zip(by_name, architectures, strict=True)
            return replace(seen, hosts=[replace(host, architecture=x) for host, x in pairs])

        self.model.overview = overview

    def builds(self):
        return (self.engine / "builds").read_text().splitlines()


@pytest.fixture
def project(daemon, tmp_path, monkeypatch):
    (tmp_path / "orders").mkdir()
    monkeypatch.chdir(tmp_path / "orders")
    made = Project(daemon, tmp_path / "engine")
    monkeypatch.setattr("muster.scheduler.commands.uploads.uploaded", made.uploaded)
    monkeypatch.setattr("muster.scheduler.commands.apply._wait", lambda *_: 0)
    return made


def test_the_project_of_the_manual_is_built_once_and_then_unchanged(project):
    page = (ROOT / "docs/programs/compose-projects.md").read_text(encoding="utf-8")
    text = re.findall(r"(?s)```yaml\n(.*?)```", page)[0]
    project.apply(text, "--build", "--yes")
    stored = project.stored()
    db, dump, migrate, web, worker = stored.task.members
    assert (web.container.starts_first, worker.restarts_alone) == (True, True)
    assert len(project.builds()) == 1
    assert migrate.container.pushed == web.container.pushed != db.container.pushed
    assert (migrate.is_migration, dump.schedule.cron) == (True, "0 3 * * *")
    assert (stored.routes[0].member, web.container.publish) == ("web", ())
    project.apply(text, "--build")  # a change would need --yes
    fake_docker(project.engine, saved_image([b"base", b"new code"]))
    assert "keeps its deployed image" in project.apply(text)
    assert "member web: pushed image: " in project.apply(text, "--build", code=2)
    page = (ROOT / "docs/reference/container-details.md").read_text(encoding="utf-8")
    [override] = [each for each in re.findall(r"(?s)```yaml\n(.*?)```", page) if "# maint" in each]
    Path("maintenance.yaml").write_text(override)
    project.apply(text, "maintenance.yaml", "--yes")
    assert list(project.stored().task.member_names) == ["db", "dump"]


def test_a_variable_takes_a_stored_secret_and_an_export_keeps_both_it_and_the_image(project):
    text = "services: {web: {build: ., x-muster: {secret-env: {URL: url}}}}\n"
    with_file = text + "x-muster: {secret: {url: file}}"
    refusal = project.apply(text, "--build", code=2)
    assert "no stored secret 'url'" in refusal
    assert "muster postgres add NAME DATABASE --for " in refusal
    Path("file").write_text("two\nlines")
    assert "not one line" in project.apply(with_file, "--build", code=2)
    Path("file").write_text("postgres://\n")
    project.apply(with_file, "--build", "--yes")
    Path("file").unlink()
    project.apply(text)
    project.apply(with_file, "--keep-secrets")
    exported = project.muster("export")
    assert (exported.code, exported.stderr) == (0, "")
    Path("all.toml").write_text(exported.out)
    assert project.muster("apply", "all.toml").code == 0
    Path("all.toml").write_text(exported.out.replace("[orders", "[other"))
    assert "has not stored layer 1" in project.muster("apply", "all.toml").stderr
    assert "is for a compose project" in project.muster("apply", "all.toml", "--build").stderr


WITH_VARIABLES = """
services:
  web:
    image: shop
    secrets: [key, file, {source: key, target: /etc/key}]
    configs: [motd, mode]
secrets: {key: {environment: KEY}, file: {file: .env}}
configs: {motd: {content: "say ${KEY}\\n"}, mode: {environment: DB_PASSWORD}}
"""


def test_secrets_and_configs_may_come_from_variables(project):
    def secret():
        node = project.model.node
        versions = Versions(node, StoredRecords(node), "orders")
        trio.run(versions.read)
        return trio.run(versions.kept_secret, "web/key")

    assert "the variable KEY is not set" in project.apply(WITH_VARIABLES, "--yes", code=2)
    Path(".env").write_text("KEY=one")
    assert "/etc/key is NOT secret" in project.apply(WITH_VARIABLES, "--yes")
    [web] = project.stored().task.members
    files = {file.path: file.content for file in web.files}
    assert files == {"/etc/key": b"one", "/motd": b"say one\n", "/mode": b"p"}
    assert (secret(), project.stored().task.secrets) == (b"one", ("web/file", "web/key"))
    Path("stack.toml").write_text(project.muster("import-compose", "compose.yaml").out)
    assert "the variable KEY is not set" in project.muster("apply", "stack.toml").stderr
    project.environ["KEY"] = "one"
    assert project.muster("apply", "stack.toml").code == 0  # a change would need --yes
    text = "services: {web: {image: shop, secrets: [key]}}\nsecrets: {key: {environment: NEW}}"
    project.apply(text, "--keep-secrets", "--yes")
    assert secret() == b"one"
    project.environ["NEW"] = "two"
    project.apply(text, "--yes")
    assert secret() == b"two"


def test_a_small_directory_is_told_to_be_read_only_and_a_large_one_is_not(project):
    text = "services: {web: {image: shop, volumes: ['./conf:/conf']}}"
    Path("conf").mkdir()
    Path("conf/a").write_bytes(bytes(100_000))
    assert ":ro" not in project.apply(text, "--yes", code=2)
    Path("conf/a").write_text("a")
    assert "add :ro" in project.apply(text, "--yes", code=2)
    project.apply(text.replace(":/conf", ":/conf:ro"), "--yes")
    shutil.rmtree("conf")  # as in a checkout that lacks it
    output = project.apply(text.replace(":/conf", ":/conf:ro"), "--yes", code=2)
    assert "/conf gets the new, empty folder" in output


def test_a_later_file_overrides_builds_and_options(project):
    Path("web").mkdir()
    Path("prod.yaml").write_text(
        "services: {web: {build: {target: prod, args: {A: 2}}, "
        "x-muster: {init: no, env: {B: 1.10}}}}"
    )
    text = """services:
      web:
        build: {context: web, args: [A=1, DB_PASSWORD, UNSET]}
        image: shop
        environment: [A=a]
        x-muster: {init: true}
      mail: {image: "shop:latest"}"""
    project.apply(text, "prod.yaml", "--build", "--yes")
    [build] = project.builds()
    context = Path("web").absolute()
    options = "--target=prod --build-arg=A=2 --build-arg=DB_PASSWORD=p"
    assert build.startswith("build --tag=localhost/muster-build:")
    assert build.endswith(f"--file={context}/Dockerfile {options} {context}")
    web, mail = project.stored().task.members
    assert (web.environment, web.container.init) == ({"A": "a", "B": "1.10"}, False)
    assert mail.container == web.container


@pytest.mark.parametrize(
    ("service", "option", "reason"),
    [
        ("build: .", "--yes", "web: the cluster lacks orders-web: add --build"),
        ("build: ., image: a/b:1", "--yes", "lacks a/b:1: add --build; or .*`push: false`"),
        ("build: .", "--prune", "--prune would remove all"),
        ("image: a", "--build", "--build has no effect"),
        ("build: gone", "--build", "there is no directory"),
        ("build: {platforms: [a, b]}", "--build", "web: build: a pushed image has one platform"),
        ("build: {secrets: [a]}", "--build", "web: build: the secret a needs"),
        ("build: ., volumes: ['.:/app']", "--build", "web: volumes: the hosts lack the files"),
        ("build: ., x-muster: {rout: a}", "--build", "web: x-muster: rout: .*route"),
        ("build: ., x-muster: {init: 7}", "--build", "web: x-muster: init: '7' is neither"),
        ("build: ., x-muster: {fence: yes}", "--build", "web: x-muster: fence: .*top-level"),
    ],
)
def test_a_mistake_is_refused_before_any_build(project, service, option, reason):
    assert re.search(reason, project.apply(f"services: {{web: {{{service}}}}}", option, code=2))
    assert not (project.engine / "builds").exists()


def test_a_change_of_settings_does_not_undo_a_release_that_came_before_its_plan(
    project, monkeypatch
):
    text = "services: {web: {build: ., environment: {LEVEL: info}}}"
    project.apply(text, "--build", "--yes")
    keep_images = deployment._keep_images

    def release(*args):
        keep_images(*args)
        fake_docker(project.engine, saved_image([b"base", b"new code"]))
        project.apply(text, "--build", "--yes")

    monkeypatch.setattr(deployment, "_keep_images", release)
    output = project.apply(text.replace("info", "debug"), "--yes", code=8)
    assert "orders went from version 1 to 2" in output
    assert project.stored().number == 2


def test_a_failed_build_changes_nothing(project):
    (project.engine / "fails").touch()
    output = project.apply("services: {web: {build: .}}", "--build", "--yes", code=1)
    assert "cannot build orders-web, so nothing changed: no such base" in output


def test_an_import_takes_the_options_too(project):
    Path("c.yaml").write_text("services: {a: {image: a, x-muster: {push: on}}}\nx-muster: {on: n1}")
    output = project.muster("import-compose", "c.yaml").out
    table = tomllib.loads(output)["orders"]
    assert (table["on"], table["members"][0]["push"]) == ("n1", True)


def test_a_limited_deploy_pushes_only_where_the_image_is_pushed_already():
    pulled = Container(image="registry.example.org/shop:1")
    pushed = [replace(pulled, pushed=PushedImage(id=x * 64, architecture="amd64")) for x in "12"]
    of_registry, one, two = (Program(task=Task(container=each)) for each in (pulled, *pushed))
    release = partial(released, rights_of(["deploy:shop"]), who="ci")
    assert release(one, two) == two
    with pytest.raises(Refused, match="`push`"):
        release(of_registry, one)


@pytest.mark.parametrize(
    ("service", "file"),
    [
        ("build: .", "dockerfile"),
        ("build: .", "Containerfile"),
        ("build: {context: sub, dockerfile: ../web.Dockerfile}", "sub/../web.Dockerfile"),
    ],
)
def test_the_dockerfile_is_found(project, service, file):
    Path("sub").mkdir()
    Path(file).touch()
    project.apply(f"services: {{web: {{{service}}}}}", "--build", "--yes")
    assert f"--file={Path.cwd()}/{file} " in project.builds()[0]


@pytest.mark.parametrize(
    ("hosts", "more", "platform"),
    [
        (("amd64", "amd64", "amd64"), "}}", "linux/amd64"),
        (("amd64", "arm64", "arm64"), "}}", "linux/arm64"),
        (("amd64", "arm64", "arm64"), "}}, x-muster: {on: h0}", "linux/amd64"),
        (("amd64", "arm64", "arm64"), ", platform: linux/amd64}}", "linux/amd64"),
    ],
)
def test_a_build_is_for_the_platform_of_the_hosts(project, hosts, more, platform):
    project.give_architectures(hosts)
    project.apply(f"{{services: {{web: {{build: . {more}}}", "--build", "--yes")
    assert re.findall(r"--platform=(\S+)", project.builds()[0]) == [platform]


def test_a_release_keeps_its_platform_when_other_hosts_join(project):
    project.give_architectures(("amd64", "amd64", "arm64"))
    project.apply("services: {web: {build: .}}", "--build", "--yes")
    project.give_architectures(("amd64", "arm64", "arm64"))
    project.apply("services: {web: {build: .}}", "--build", "--yes")
    assert "--platform=linux/amd64" in project.builds()[1]


def test_the_image_of_another_builder_is_loaded(project):
    project.environ["BUILD_HELP"] = "  --load  Shorthand for --output=type=docker"
    project.apply("services: {web: {build: .}}", "--build", "--yes")
    assert "--load" in project.builds()[0].split()


@pytest.mark.parametrize("search", ["", "unqualified-search-registries = []"])
def test_podman_searches_docker_hub_unless_it_has_a_list(project, monkeypatch, tmp_path, search):
    monkeypatch.setattr(short_names, "SYSTEM_FILE", tmp_path / "registries.conf")
    short_names.SYSTEM_FILE.write_text(f'{search}\n[[registry]]\nlocation = "a"')
    podman = project.engine / "podman"
    podman.write_text('#!/bin/sh\ncat "$CONTAINERS_REGISTRIES_CONF" >seen; exit 1')
    podman.chmod(0o755)
    project.environ |= {"MUSTER_ENGINE": "podman", "HOME": str(tmp_path)}
    project.apply("services: {web: {build: .}}", "--build", code=1)
    copy = {short_names.SEARCH_KEY: ["docker.io"], "registry": [{"location": "a"}]}
    assert tomllib.loads(Path("seen").read_text()) == ({} if search else copy)


def test_a_project_does_not_suggest_pruning_the_others(project):
    project.apply("{name: other, services: {web: {build: .}}}", "--build", "--yes")
    assert "--prune" not in project.apply("services: {web: {build: .}}", "--build", "--yes")


def test_a_machine_without_a_pushed_image_changes_settings_but_not_in_a_dry_run(project):
    text = "services: {db: {image: 'postgres:15', x-muster: {push: true}}}"
    project.apply(text, "--yes")
    before = project.stored().task
    (project.engine / "docker").write_text("#!/bin/sh\nexit 1")
    assert "cannot find" in project.apply(text.replace("15", "16"), "--yes", code=2)
    text = text.replace("true", "true, env: A=1")
    assert "change orders" in project.apply(text, "--dry-run")
    assert project.stored().task == before
    assert "keeps its deployed image" in project.apply(text, "--yes")
    [db] = project.stored().task.members
    assert (db.environment, db.container) == ({"A": "1"}, before.members[0].container)


@pytest.mark.parametrize(
    ("keys", "networks", "warning"),
    [
        ("networks: [a]", "{a: {}}", "a, default are one now"),
        (
            "x-muster: {once: true}, depends_on: {db: {condition: service_started, restart: true}}",
            "{}",
            "a release of db does not start it again",
        ),
        ("volumes: [/app/modules]", "{}", "/app/modules keeps the files of its first image"),
    ],
)
def test_a_later_release_warns_of_a_key_that_misses_its_purpose(project, keys, networks, warning):
    """A second network was added to a deployed project, and the command only said "unchanged"."""
    project.apply("services: {db: {image: db}, web: {build: .}}", "--build", "--yes")
    text = f"services: {{db: {{image: db}}, web: {{build: ., {keys}}}}}\nnetworks: {networks}"
    assert warning in project.apply(text, "--yes")


RESTRICTED = """
services:
  db:
    image: db:1
    networks: [back]
    secrets: [{source: key, uid: "70", mode: 0400}]
    configs: [{source: text, target: /a, gid: 5, mode: 0550}, {source: text, target: /b}]
  web:
    image: web
    networks: [back, front]
    depends_on: {db: {condition: service_started, restart: true}}
  other: {image: other, networks: [front], depends_on: [db]}
networks: {back: {internal: true}, front: }
secrets: {key: {environment: DB_PASSWORD}}
configs: {text: {content: a}}
"""


def hold_back(project, monkeypatch, what):
    """Give the cluster, or one of its workers, the version of release 0.6.0."""
    ask = project.model.overview

    async def overview(*args, **options):
        seen = await ask(*args, **options)
        return replace(seen, hosts=[replace(seen.hosts[0], worker_version=7), *seen.hosts[1:]])

    if what == "worker":
        monkeypatch.setattr(project.model, "overview", overview)
    else:
        monkeypatch.setattr(project.model.node, "cluster_version", lambda: 7)


def test_services_get_their_isolation_and_follow_their_dependency(project):
    project.apply(RESTRICTED, "--yes")
    before = project.stored()
    db, web, other = before.task.members
    assert [x.container.is_internal for x in (db, web, other)] == [True, False, False]
    assert db.container.permissions == {"/run/secrets/key": "70:0:0400", "/a": "0:5:0550"}
    project.apply(RESTRICTED.replace("db:1", "db:2"), "--yes")
    assert changed_members(before, project.stored()) == ("db", "web")


@pytest.mark.parametrize("what", ["cluster", "worker"])
def test_a_project_that_asks_for_isolation_applies_during_an_upgrade(project, monkeypatch, what):
    """Release 0.6.0 took it. After the upgrade, a limited deploy adds the rules, but lifts none."""
    with monkeypatch.context() as during:
        hold_back(project, during, what)
        output = project.apply(RESTRICTED, "--yes")
    assert len(re.findall("restart its workers, and apply again", output)) == 3
    loose = project.stored()
    assert MEMBER_RULES not in required_features(loose)
    assert "member db: internal: " in project.apply(RESTRICTED, "--yes")
    strict = project.stored()
    release = partial(released, rights_of(["deploy:orders"]), who="ci")
    assert release(loose, replace(loose, task=strict.task)).task == strict.task
    with pytest.raises(Refused, match="`internal` of member db"):
        release(strict, replace(strict, task=loose.task))
    hold_back(project, monkeypatch, "worker")
    project.apply(RESTRICTED)  # a change would need --yes


def test_the_mode_of_a_secret_from_a_file_is_ignored_as_by_compose(project):
    Path("key").write_text("k")
    output = project.apply(RESTRICTED.replace("environment: DB_PASSWORD", "file: key"), "--yes")
    assert "may read /run/secrets/key, despite `uid`, `gid` and `mode`: Compose ignores" in output
    assert list(project.stored().task.members[0].container.permissions) == ["/a"]


def test_a_flag_under_x_muster_overrides_that_of_its_service(project):
    text = RESTRICTED.replace("image: db:1", "image: db:1\n    x-muster: {internal: false}")
    project.apply(text, "--yes")
    assert not project.stored().task.members[0].container.is_internal
