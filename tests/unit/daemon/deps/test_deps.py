"""`muster run --deps` finds what to send, and resolves it with the real uv."""

from __future__ import annotations

import functools
import http.server
import io
import os
import random
import shlex
import subprocess
import sys
import threading
import tomllib
import zipfile
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from packaging.specifiers import SpecifierSet

from muster.agents.process.loading import CannotLoad, load
from muster.base.uv import OWN_PYTHON, PackageSources, run_uv, sources_of_pip
from muster.deps.bundle import is_script
from muster.deps.requirements import Requirements, of_script, python_version, releases_of
from muster.scheduler.commands.declaring import declared, from_table
from muster_protocol.errors import UsageError
from muster_protocol.programs.dependencies import MINIMUM_VERSIONS
from muster_protocol.programs.records import AgentCode
from testkit.commandline import muster
from testkit.wheels import only_wheels, sha256, write_empty_runtime, write_index, write_wheel

pytestmark = pytest.mark.slow

HEADER = '# /// script\n# dependencies = ["colour==1", "musterd"]\n# ///\n'
AGENT = "import muster\nclass Paint(muster.Agent): ...\n"
PROJECT = '[project]\nname = "app"\nversion = "1"\ndependencies = ["colour", "musterd"]\n'


@pytest.fixture(scope="module")
def environ(tmp_path_factory):
    wheels = tmp_path_factory.mktemp("deps") / "wheels"
    write_empty_runtime(wheels)
    write_wheel(wheels, "colour", "1")
    write_wheel(wheels, "colour", "2")
    write_wheel(wheels, "musterd", "9", ["colour"])
    write_wheel(wheels, "portable", "1", ["absent; sys_platform == 'win32'"])
    return only_wheels(wheels)


@pytest.fixture(autouse=True)
def app(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("app").mkdir()
    Path("app/agent.py").write_text(HEADER + AGENT)
    Path("app/train.py").write_text(HEADER)
    Path("app/plain.py").write_text("")
    return Path("app")


def declare(environ, **table):
    context = SimpleNamespace(environ=environ, terminal=Mock())
    return declared("app", from_table({"deps": True, **table}), context)


def files(content):
    with zipfile.ZipFile(io.BytesIO(content)) as archive:
        return {name: archive.read(name) for name in archive.namelist()}


def pins(fields):
    lines = files(fields["lock"])["requirements.txt"].decode().splitlines()
    assert all("--hash=sha256:" in line for line in lines)
    return [line.split()[0] for line in lines if not line.startswith(("anyio", *MINIMUM_VERSIONS))]


@pytest.mark.parametrize(
    ("table", "command", "module", "file_count"),
    [
        ({"command": "app"}, (), "agent", 3),
        ({"command": "app/agent.py"}, (), "agent", 1),
        ({"command": "app/train.py -n 3"}, ("python", "train.py", "-n", "3"), None, 1),
        ({"command": "train.py", "project": "app"}, ("python", "train.py"), None, 3),
        ({"command": "agent.py", "project": "app"}, (), "agent", 3),
    ],
)
def test_a_file_runs_as_an_agent_or_as_a_script(environ, table, command, module, file_count):
    fields = declare(environ, **table)
    task = fields["program"].task
    assert task.command == command
    assert (task.agent and task.agent.module) == module
    assert len(files(fields["code"])) == file_count
    assert pins(fields) == ["colour==1"]


def test_a_project_keeps_the_versions_of_its_uv_lock_and_never_gets_musterd(environ, app):
    (app / "pyproject.toml").write_text(PROJECT)
    assert pins(declare(environ, command="app")) == ["colour==2"]
    uv_lock(environ, app, "--upgrade-package=colour==1")
    fields = declare(environ, command="app")
    assert pins(fields) == ["colour==1"]
    assert "uv.lock" not in files(fields["code"])
    assert declare(environ, command="app") == fields


def test_a_wheel_in_the_project_travels_and_packages_of_windows_may_be_missing(environ, app):
    wheel = write_wheel(app / "vendor", "own", "1", ["portable"])
    (app / "requirements.txt").write_text(f"./vendor/{wheel.name}\nmusterd\n")
    fields = declare(environ, project="app", command="serve")
    lock = files(fields["lock"])
    assert lock[lock["sources.txt"].decode().split()[0].removeprefix("./")] == wheel.read_bytes()
    assert pins(fields) == ["portable==1"]


@pytest.mark.parametrize(
    ("options", "required", "message"),
    [
        ("--project app -- serve", "", "add --deps"),
        ("--deps -- serve", "", "--deps needs a Python file"),
        ("--deps --image web", "", "only a command or an agent"),
        ("--deps --project app", "", "either a command, or an agent"),
        ("--deps --project nowhere -- serve", "", "no such directory"),
        ("--deps --project . -- serve", "", "has no requirements.txt"),
        ("--deps app/plain.py", "", "no `# /// script` header"),
        ("--deps --keyed app/train.py", "", "--keyed is for Python agents"),
        ("--deps --python 3.10 app", "", "from 3.11 on"),
        ("--deps app", "absent", "absent was not found"),
        ("--deps app", "trio==0.25", "muster itself needs trio>="),
        ("--deps app", "../far-1-py3-none-any.whl", "which no host has"),
    ],
)
def test_a_mistake_gets_one_line(environ, app, options, required, message):
    write_wheel(Path(), "far", "1")
    (app / "requirements.txt").write_text(required)
    argv = ("--socket", "no.sock", "run", "--name", "app", *shlex.split(options))
    outcome = muster(*argv, environ=environ)
    assert outcome.code == 2
    (line,) = outcome.stderr.splitlines()
    assert message in line


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("import muster as m\nclass A(m.Queue[int]): ...", False),
        ("from muster import Agent as Base\nclass A(Base): ...", False),
        ("from other import Agent\nimport muster\nclass A(Agent): ...", True),
    ],
)
def test_only_a_subclass_of_musters_agents_makes_a_file_an_agent(source, expected):
    Path("file.py").write_text(source)
    assert is_script("file.py") is expected


def test_requires_python_is_read_as_the_packaging_library_reads_it():
    rng = random.Random(1)

    def clause():
        operator = rng.choice(["==", "!=", "<", "<=", ">", ">=", "~="])
        ends = ["", ".0", ".4", *([".*"] if operator in ("==", "!=") else [])]
        return f"{operator}3.{rng.randint(11, 13)}{rng.choice(ends)}"

    for _ in range(300):
        text = ", ".join(clause() for _ in range(rng.randrange(4)))
        expected = any(f"3.12.{patch}" in SpecifierSet(text) for patch in range(7))
        assert bool(releases_of("3.12", text)) == expected, text


def test_the_version_of_python_is_the_chosen_the_pinned_our_own_or_the_oldest(app):
    assert python_version(Requirements(file=app, root=app), "") == OWN_PYTHON
    newer = Requirements(file=app, root=app, requires_python=">=3.30")
    assert python_version(newer, "") == "3.30"
    (app / ".python-version").write_text("3.31.2\n")
    assert python_version(newer, "") == "3.31"
    assert python_version(newer, "3.32") == "3.32"


def test_the_index_of_pip_counts_unless_uv_has_its_own(tmp_path):
    Path("pip.conf").write_text("[global]\nindex_url = file:///mirror\n")
    environ = {"HOME": str(tmp_path), "PIP_CONFIG_FILE": "pip.conf"}
    assert sources_of_pip(environ).variables["UV_DEFAULT_INDEX"] == "file:///mirror"
    Path("uv.toml").write_text('[[index]]\nurl = "file:///other"\n')
    assert sources_of_pip(environ, tmp_path) == PackageSources()


def test_a_failed_import_names_the_option(monkeypatch, app):
    (app / "needy.py").write_text("import colour")
    monkeypatch.syspath_prepend(app.absolute())
    with pytest.raises(CannotLoad, match=r"no module named 'colour' .* --deps"):
        load(AgentCode(module="needy", digest="sent"))


def test_a_lock_has_the_bounds_of_musters_own_requirements(pytestconfig):
    project = tomllib.loads((pytestconfig.rootpath / "pyproject.toml").read_text())["project"]
    for name, version in MINIMUM_VERSIONS.items():
        assert f"{name}>={version}" in project["dependencies"]


def uv_lock(environ, directory, *options):
    run_uv("lock", f"--python={sys.executable}", *options, directory=directory, environ=environ)


def test_a_script_keeps_the_versions_of_its_own_lock(environ, app):
    (app / "train.py").write_text(HEADER.replace("==1", ""))
    uv_lock(environ, app, "--script=train.py", "--upgrade-package=colour==1")
    assert pins(declare(environ, command="app/train.py")) == ["colour==1"]


def test_a_member_keeps_the_versions_of_its_workspace(environ, app):
    Path("pyproject.toml").write_text('[tool.uv.workspace]\nmembers = ["app"]\n')
    (app / "pyproject.toml").write_text(PROJECT)
    uv_lock(environ, app, "--upgrade-package=colour==1")
    assert pins(declare(environ, command="app")) == ["colour==1"]


def test_a_git_dependency_keeps_its_locked_commit_and_its_extras(environ, app, tmp_path):
    def git(*words):
        command = ["git", "-C", "lib", "-c", "user.name=a", "-c", "user.email=a@b", *words]
        return subprocess.check_output(command, env={"PATH": os.environ["PATH"]}).strip()

    Path("lib").mkdir()
    library = '[project]\nname = "lib"\nversion = "1"\noptional-dependencies.all = ["colour"]\n'
    Path("lib/pyproject.toml").write_text(library)
    for words in ("init -q", "add .", "commit -m locked"):
        git(*words.split())
    environ = {**environ, "PATH": os.environ["PATH"]}
    needed = f"lib[all] @ git+file://{tmp_path}/lib"
    (app / "pyproject.toml").write_text(PROJECT.replace("colour", needed))
    uv_lock(environ, app)
    git("commit", "--allow-empty", "-m", "later")
    fields = declare(environ, command="app")
    assert git("rev-parse", "HEAD~") in files(fields["lock"])["sources.txt"]
    assert pins(fields) == ["colour==2"]


def test_a_git_dependency_keeps_its_need_for_lfs(environ, app):
    source = '{ git = "file:///lib", lfs = true }'
    (app / "pyproject.toml").write_text(
        f'[project]\nname = "app"\nversion = "1"\nrequires-python = ">=3.11"\n'
        f'dependencies = ["lib"]\n[tool.uv.sources]\nlib = {source}'
    )
    (app / "uv.lock").write_text(f"""
        version = 1
        requires-python = ">=3.11"
        [[package]]
        name = "app"
        version = "1"
        source.virtual = "."
        dependencies = [{{ name = "lib" }}]
        metadata.requires-dist = [{{ name = "lib", git = "file:///lib?lfs=true" }}]
        [[package]]
        name = "lib"
        version = "1"
        source.git = "file:///lib?lfs=true#{40 * "a"}"
    """)
    assert b"#lfs=true" in files(declare(environ, command="app")["lock"])["sources.txt"]


def test_a_script_gets_a_package_from_the_source_that_its_header_names(environ, app):
    wheel = write_wheel(app.absolute() / "vendor", "colour", "1")
    source = f'# [tool.uv.sources]\n# colour.path = "{wheel}"\n# ///\n'
    (app / "train.py").write_text(HEADER.removesuffix("# ///\n") + source)
    fields = declare(environ, project="app", command="train.py")
    assert f"local/vendor/{wheel.name}" in files(fields["lock"])


def test_a_lock_has_no_extras_whatever_the_settings_of_uv_say(environ, app, tmp_path):
    settings = Path(environ["UV_CONFIG_FILE"]).read_text()
    Path("uv.toml").write_text(f"{settings}pip.no-strip-extras = true\n")
    (app / "requirements.txt").write_text("colour[all]")
    environ = {**environ, "UV_CONFIG_FILE": str(tmp_path / "uv.toml")}
    assert pins(declare(environ, command="app")) == ["colour==2"]


@pytest.mark.parametrize(
    ("header", "message"),
    [
        (HEADER.removesuffix("# ///\n"), "is not closed"),
        (HEADER.replace("script", "script "), "ends with spaces"),
        (HEADER.replace("///\n", "/// \n"), "ends with spaces"),
        (HEADER.replace("dependencies", "dependancies"), "unknown key 'dependancies'"),
    ],
)
def test_a_mistake_in_a_header_is_named(app, header, message):
    (app / "train.py").write_text(header)
    with pytest.raises(UsageError, match=message):
        of_script(app / "train.py")


def notes(environ):
    context = Mock(environ=environ)
    declared("app", from_table({"deps": True, "project": "app", "command": "serve"}), context)
    return "\n".join(call.args[0] for call in context.terminal.note.call_args_list)


def requirements(environ):
    return files(declare(environ, command="app")["lock"])["requirements.txt"].decode()


def test_an_outdated_lock_is_named_and_followed_but_not_written(environ, app):
    (app / "pyproject.toml").write_text(PROJECT)
    uv_lock(environ, app, "--upgrade-package=colour==1")
    before = (app / "uv.lock").read_bytes()
    assert not notes(environ)
    (app / "pyproject.toml").write_text(PROJECT.replace("musterd", "portable"))
    assert "run `uv lock`" in notes(environ)
    assert pins(declare(environ, command="app")) == ["colour==1", "portable==1"]
    assert (app / "uv.lock").read_bytes() == before


@pytest.mark.parametrize("name", ["requirements.txt", "pylock.toml", "poetry.lock"])
def test_pins_that_are_ignored_are_named(environ, app, name):
    (app / "pyproject.toml").write_text(PROJECT)
    (app / name).touch()
    assert f"ignore {name}" in notes(environ)


def test_a_flat_project_that_cannot_be_built_runs_with_a_warning(environ, app):
    (app / "pyproject.toml").write_text(PROJECT + '[build-system]\nrequires = ["absent"]')
    assert "the project itself is not installed" in notes(environ)


def test_directories_that_are_not_sent_are_named(environ, app):
    (app / "requirements.txt").touch()
    for folder in ("data", "app/.settings", "app/.venv"):
        Path(folder).mkdir()
    Path("data/large").write_bytes(bytes(1_000_000))
    (app / "data").symlink_to("../data")
    (app / "loop").symlink_to(".")
    named = [line.split()[5] for line in notes(environ).splitlines()]
    assert named == [".settings,", "data,", "loop,"]
    (app / ".musterignore").write_text("data\nloop\n.settings\n")
    assert not notes(environ)
    (app / ".musterignore").write_text("!data")
    assert "data/large" in files(declare(environ, command="app")["code"])


@pytest.mark.parametrize("option", ["--index-url ", "-i ", "--extra-index-url="])
@pytest.mark.parametrize("setting", ["PIP_INDEX_URL", "PIP_EXTRA_INDEX_URL"])
def test_the_index_of_a_requirements_file_wins_over_pips(app, tmp_path, option, setting):
    write_empty_runtime(tmp_path / "own")
    write_wheel(tmp_path / "own", "billing", "1")
    write_wheel(tmp_path / "mirror", "billing", "2")
    (app / "base.txt").write_text(option + write_index(tmp_path / "own"))
    (app / "requirements.txt").write_text("-r base.txt\nbilling")
    environ = {setting: write_index(tmp_path / "mirror"), "HOME": str(tmp_path), "UV_OFFLINE": "1"}
    assert pins(declare(environ, command="app")) == ["billing==1"]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
@pytest.mark.parametrize("line", ["-f w\nMy.Lib[x] == 1", "./w/my_lib-1-py3-none-any.whl"])
def test_the_hashes_of_a_requirements_file_hold(environ, app, line, encoding):
    environ = {**environ, "UV_NO_CACHE": "1"}
    reviewed = sha256(write_wheel(app / "w", "my_lib", "1"))
    other = sha256(write_wheel(app / "w", "my_lib", "1", tag="py311-none-any"))
    (app / "requirements.txt").write_text(f"{line} \\\r\n  --hash=sha256:{reviewed}", encoding)
    lock = str(files(declare(environ, command="app")["lock"]))
    assert reviewed in lock
    assert other not in lock
    write_wheel(app / "w", "my_lib", "1", ["colour"])
    with pytest.raises(UsageError, match=r"[Hh]ash"):
        declare(environ, command="app")


def test_a_url_keeps_the_hash_of_uvs_lock_and_may_have_no_password(environ, app, tmp_path):
    environ = {**environ, "UV_NO_CACHE": "1", "UV_OFFLINE": "0"}
    wheel = write_wheel(tmp_path, "billing", "1")
    reviewed = sha256(wheel)
    handler = functools.partial(http.server.SimpleHTTPRequestHandler, directory=tmp_path)
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            needed = f"billing @ http://127.0.0.1:{server.server_port}/{wheel.name}"
            (app / "pyproject.toml").write_text(PROJECT.replace("colour", needed))
            uv_lock(environ, app)
            write_wheel(tmp_path, "billing", "1", ["colour"])
            assert f"{needed} --hash=sha256:{reviewed}\n" in requirements(environ)
            (app / "uv.lock").unlink()
            with_login = needed.replace("//", "//me:secret@")
            (app / "pyproject.toml").write_text(PROJECT.replace("colour", with_login))
            with pytest.raises(UsageError, match="has a password"):
                requirements(environ)
        finally:
            server.shutdown()


@pytest.mark.parametrize("more", ["", "portable"])
def test_a_lock_has_the_wheels_and_requirements_of_other_architectures(environ, app, more):
    tags = [f"py3-none-manylinux_2_17_{each}" for each in ("aarch64", "armv7l", "x86_64")]
    wheels = [write_wheel(app / "w", "fast", "1", tag=tag) for tag in tags]
    on_arm = "colour==2 ; platform_machine == 'aarch64'"
    (app / "requirements.txt").write_text(f"-f w\nfast\n{on_arm}\n{more}")
    lock = requirements(environ)
    assert all(sha256(wheel) in lock for wheel in wheels)
    assert on_arm in lock


def test_an_architecture_without_its_packages_cannot_install_the_lock(environ, app):
    (app / "requirements.txt").write_text("absent ; platform_machine == 'aarch64'")
    assert "for-aarch64==0 ; platform_machine == 'aarch64'" in requirements(environ)


def test_only_the_chosen_python_judges_the_syntax(environ, app):
    future = "syntax of the future\n"
    (app / "train.py").write_text(HEADER + future)
    agent = "from muster import (\n Agent,\n)\nclass A[T](Agent):\n\n    keyed = True\n"
    (app / "agent.py").write_text(HEADER + agent + future)
    assert declare(environ, command="app/train.py", python="3.30")["program"].task.command
    assert declare(environ, command="app/agent.py", python="3.30")["program"].task.agent.keyed
    for file in ("app/train.py", "app/agent.py"):
        with pytest.raises(UsageError, match="invalid syntax"):
            declare(environ, command=file)


def test_a_script_may_have_a_bom_but_may_not_be_utf_16(environ, app):
    (app / "train.py").write_text(HEADER, "utf-8-sig")
    assert pins(declare(environ, command="app/train.py")) == ["colour==1"]
    (app / "train.py").write_text(HEADER, "utf-16")
    with pytest.raises(UsageError, match="UTF-16"):
        declare(environ, command="app/train.py")


@pytest.mark.parametrize(
    "create",
    [
        lambda path: path.write_bytes(random.Random(1).randbytes(600_000)),
        lambda path: path.symlink_to("nowhere"),
        os.mkfifo,
    ],
    ids=["too-large", "broken-link", "pipe"],
)
def test_a_linked_directory_that_cannot_be_sent_is_left_out(environ, app, create):
    (app / "requirements.txt").touch()
    (app / "own").write_bytes(random.Random(2).randbytes(100_000))
    for name in ("code", "data"):
        Path(name).mkdir()
        (app / name).symlink_to(f"../{name}")
    Path("code/shared.py").write_text("pass\n" * 60_000)
    create(Path("data/file"))
    assert "the hosts do not get data" in notes(environ)
    assert "code/shared.py" in files(declare(environ, command="app")["code"])


def test_a_package_from_the_projects_find_links_gets_a_warning(environ, app):
    """The hosts have their own sources, so they would only say that it has no version."""
    wheel = write_wheel(app / "vendor", "own", "1")
    notes = []
    context = SimpleNamespace(environ=environ, terminal=Mock(note=notes.append))
    for text in ("--find-links vendor\nown\ncolour", f"./vendor/{wheel.name}\ncolour"):
        (app / "requirements.txt").write_text(text)
        declared("app", from_table({"deps": True, "project": "app", "command": "serve"}), context)
    [warning] = [note for note in notes if "find-links" in note]
    assert "find-links for own: require each file by its path" in warning
