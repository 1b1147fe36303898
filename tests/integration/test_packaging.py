"""The content of the wheel and of the Debian package. `make test-systemd` installs the package."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import sysconfig
import tarfile
import tomllib
import venv
import zipfile
from pathlib import Path

import pytest

from hostkit.network import can_make_namespaces
from muster import __version__
from muster.base.config.load import ConfigHost, load_config
from muster.base.config.schema import RENAMED, SECTIONS
from muster.base.syncing import LIBRARY
from muster.control.cli.catalog import COMMANDS
from muster.control.cli.main import NO_SIMULATOR
from muster.hosts import source
from testkit.builds import a_script, said
from testkit.daemons import NEEDS_COMPILER

ROOT = Path(__file__).parents[2]


IMPORT_ALL = """
import importlib, pkgutil
import muster, muster_protocol
for package in (muster, muster_protocol):
    for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
        if not module.name.endswith(("__main__", "syncing-c")):  # a library for ctypes
            importlib.import_module(module.name)
"""
"""Imports every module of the wheel. One that needs the simulator fails."""


# --- the wheel ------------------------------------------------------------------------------------


@pytest.mark.integration
def test_the_wheel_gives_both_programs_in_a_fresh_environment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its dependencies are those of the tests' own environment, so that nothing is downloaded."""
    wheel = a_script("python_dists", monkeypatch).build_dists(tmp_path)
    venv.create(tmp_path / "venv", with_pip=False)
    python = tmp_path / "venv/bin/python"
    said(sys.executable, "-m", "pip", "--quiet", f"--python={python}", "install", "--no-deps",
         "--no-index", wheel)  # fmt: skip
    site = Path(said(python, "-c", "import sysconfig as s; print(s.get_path('purelib'))").strip())
    (site / "dependencies.pth").write_text(sysconfig.get_path("purelib"))
    assert said(tmp_path / "venv/bin/musterd", "--version") == f"musterd {__version__}\n"
    output = said(tmp_path / "venv/bin/muster", "--version")
    assert output.startswith(f"muster {__version__},")
    example = (ROOT / "configs/example.toml").read_text()
    assert said(tmp_path / "venv/bin/muster", "config", "example") == example
    where = said(python, "-c", "import muster, muster_protocol as p; print(muster.__file__, p)")
    assert where.count(str(site)) == 2
    said(python, "-c", IMPORT_ALL)
    with tarfile.open(site / source.ARCHIVE) as archive:
        assert {"packaging/deb.py", "systemd/musterd.service"} <= set(archive.getnames())
        assert (
            archive.extractfile(source.ORIGIN).read().split()[0].decode() == source.origin(ROOT)[0]
        )
    extra = said(sys.executable, "-m", "pip", f"--python={python}", "install", "--dry-run",
                 "--no-index", f"{wheel}[pydantic-ai]")  # fmt: skip
    assert "already satisfied: pydantic-ai-slim>=" in extra
    simulate = subprocess.run(
        [tmp_path / "venv/bin/muster", "simulate"], capture_output=True, text=True, check=False
    )
    assert simulate.returncode == NO_SIMULATOR
    assert simulate.stderr.count("\n") == 1
    assert "pip install ./simulator" in simulate.stderr


@pytest.mark.integration
@pytest.mark.parametrize("compiler", [pytest.param("cc", marks=NEEDS_COMPILER), "/no/compiler"])
def test_the_wheel_has_the_function_in_c_if_there_is_a_compiler(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, compiler: str
) -> None:
    wheel = a_script("python_dists", monkeypatch).build_dists(
        tmp_path, {**os.environ, "CC": compiler}
    )
    with zipfile.ZipFile(wheel) as packed:
        assert (f"muster/base/{LIBRARY.name}" in packed.namelist()) is (compiler == "cc")


def test_the_wheel_is_built_without_what_an_earlier_build_left(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    dists = a_script("python_dists", monkeypatch)
    tree = tmp_path / "tree"
    for folder in ("muster_simulator", "build/lib/muster_simulator"):
        (tree / "simulator" / folder).mkdir(parents=True)
        (tree / "simulator" / folder / "module.py").touch()
    monkeypatch.setattr(dists, "ROOT", tree)
    monkeypatch.setattr(dists, "SOURCES", ("simulator",))
    dists.copy_sources(tmp_path / "copy")
    copied = [path.relative_to(tmp_path / "copy") for path in (tmp_path / "copy").rglob("*.py")]
    assert copied == [Path("simulator/muster_simulator/module.py")]


@pytest.mark.integration
def test_the_version_of_the_wheel_is_that_of_the_programs() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert project["version"] == __version__


# --- the Debian package ---------------------------------------------------------------------------


def test_the_package_takes_from_the_lock_what_runs_and_nothing_of_the_tests(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    lines = a_script("runtime_lock", monkeypatch).runtime_lock()
    names = [line.partition("==")[0] for line in lines]
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    direct = {re.split(r"[<>=[]", text)[0] for text in project["dependencies"]}
    assert direct <= set(names)
    assert {"cffi", "outcome", "sniffio"} <= set(names)  # what those need
    assert not {"pytest", "ruff", "mypy", "hypothesis", "matplotlib", "numpy"} & set(names)
    assert all("--hash=sha256:" in line for line in lines)


def test_the_package_has_what_an_extra_of_a_dependency_needs(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """muster asks for dnspython[trio], and for none of its other extras."""
    assert a_script("runtime_lock", monkeypatch).dependency_graph()["dnspython"] == {"trio"}


def test_the_installed_configuration_sets_no_cluster_and_says_what_to_set() -> None:
    text = (ROOT / "packaging/muster.toml").read_text()
    assert tomllib.loads(text) == {"cluster": {}, "worker": {"users": ["muster-agents"]}}
    filled = re.sub(r"^#(\w+ = )", r"\1", text, flags=re.MULTILINE)
    assert set(tomllib.loads(filled)["cluster"]) == {"label", "bootstrap_expect", "join"}


def test_the_installed_configuration_is_valid_as_it_is_and_binds_loopback() -> None:
    config = load_config(ROOT / "packaging/muster.toml", host=ConfigHost({}, 0, "web1")).config
    assert config.bind_address.is_loopback
    assert config.cluster.bootstrap_expect == 0


@pytest.mark.parametrize("name", ["postinst", "prerm", "postrm"])
def test_a_maintainer_script_is_a_script_of_the_shell_and_ignores_what_it_does_not_know(
    name: str,
) -> None:
    script = ROOT / "packaging/debian" / name
    assert said("sh", "-n", script) == ""
    assert said("sh", script, "triggered") == ""


@pytest.fixture
def postrm(tmp_path: Path) -> Path:
    """The script for directories of its own, with state and a secret in them."""
    for directory in ("var/muster", "etc/muster", "var/muster-agents"):
        (tmp_path / directory).mkdir(parents=True)
    (tmp_path / "var/muster/journal").write_text("votes")
    (tmp_path / "etc/muster/secret").write_text("secret")
    text = (ROOT / "packaging/debian/postrm").read_text()
    text = text.replace("/var/lib/", f"{tmp_path}/var/").replace("/etc/", f"{tmp_path}/etc/")
    script = tmp_path / "postrm"
    script.write_text(text.replace("/run/systemd/system", str(tmp_path / "none")))
    return script


def files_of(directory: Path) -> dict[str, str]:
    return {path.name: path.read_text() for path in directory.iterdir() if path.is_file()}


@pytest.mark.parametrize("is_link", [False, True])
def test_a_purge_moves_state_and_secret_aside_and_says_where(
    tmp_path: Path, postrm: Path, is_link: bool
) -> None:
    """`apt purge '~o'` on one host after the other erased a whole cluster."""
    state = tmp_path / "var/muster"
    if is_link:
        state = state.rename(tmp_path / "disk")
        (tmp_path / "var/muster").symlink_to("../disk")
    output = said("sh", postrm, "purge")
    (aside,) = state.parent.glob(f"{state.name}.purged-*")
    assert len(output.splitlines()) == 1
    assert f" {aside};" in output
    assert files_of(aside) == {"journal": "votes", "secret": "secret"}
    assert aside.stat().st_mode & 0o777 == 0o700
    assert not (tmp_path / "etc/muster").exists()
    assert not (tmp_path / "var/muster-agents").exists()
    assert is_link == state.exists(), "a link must lead somewhere at the next start"
    assert said("sh", postrm, "purge") == "", "there is nothing left to move"
    assert list(state.parent.glob(f"{state.name}.purged-*")) == [aside]


def test_a_removal_lets_guarded_services_start_again(tmp_path: Path, postrm: Path) -> None:
    """Their condition asks for a file that only the worker writes."""
    drop_ins = tmp_path / "etc/systemd/system"
    for path in ("db.service.d/50-muster.conf", "web.service.d/zz-muster.conf",
                 "web.service.d/override.conf"):  # fmt: skip
        (drop_ins / path).parent.mkdir(parents=True, exist_ok=True)
        (drop_ins / path).touch()
    assert said("sh", postrm, "remove") == ""
    left = [path for path in drop_ins.rglob("*") if path.is_file() or path.name == "db.service.d"]
    assert left == [drop_ins / "web.service.d/override.conf"]


def test_a_removal_leaves_state_and_secret_where_they_are(tmp_path: Path, postrm: Path) -> None:
    assert said("sh", postrm, "remove") == ""
    assert files_of(tmp_path / "var/muster") == {"journal": "votes"}
    assert files_of(tmp_path / "etc/muster") == {"secret": "secret"}


@pytest.mark.integration
@pytest.mark.root
@pytest.mark.skipif(not can_make_namespaces(), reason="needs root, for a mount")
@pytest.mark.parametrize("name", ["backups", "a [b]*\\ c"])
def test_a_purge_leaves_alone_what_is_mounted_in_the_state(
    tmp_path: Path, postrm: Path, name: str
) -> None:
    """Also where it is of the same file system."""
    state = tmp_path / "var/muster"
    elsewhere = tmp_path / "elsewhere"
    for directory in (state / name, elsewhere):
        directory.mkdir()
    (elsewhere / "precious").touch()
    purge = 'mount --bind "$1" "$2" && sh "$3" purge && ls "$2"'
    output = said("unshare", "--mount", "sh", "-c", purge, "sh", elsewhere, state / name, postrm)
    assert output.endswith("\nprecious\n")
    assert [path.name for path in state.iterdir()] == [name]


@pytest.mark.integration
@pytest.mark.root
@pytest.mark.skipif(not can_make_namespaces(), reason="needs root, for a mount")
def test_a_purge_keeps_a_state_with_a_disk_of_its_own_on_that(tmp_path: Path, postrm: Path) -> None:
    state = tmp_path / "var/muster"
    purge = 'mount --bind "$1" "$1" && sh "$2" purge && sh "$2" purge'
    output = said("unshare", "--mount", "sh", "-c", purge, "sh", state, postrm)
    assert len(output.splitlines()) == 1, "the second time, there is nothing left to move"
    (aside,) = state.iterdir()
    assert files_of(aside) == {"journal": "votes", "secret": "secret"}


@pytest.mark.integration
@pytest.mark.skipif(shutil.which("dpkg-deb") is None, reason="needs dpkg-deb, that is Debian")
def test_the_package_holds_what_the_documents_say(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without the Python packages, which would have to be downloaded."""
    deb = a_script("deb", monkeypatch)

    def install_one_file(root, *_):
        (root / deb.SITE / "muster").mkdir(parents=True)
        (root / deb.SITE / "muster/version.py").touch()

    monkeypatch.setattr(deb, "_install_python", install_one_file)
    made = {"revisions": ["1"], "maintainer": "nobody <nobody@localhost>"}
    (package,) = deb.build(tmp_path, **made)
    contents = said("dpkg-deb", "--contents", package)
    table = (ROOT / "docs/reference/systemd-units.md").read_text()
    # What is made at run time, by whom the table says so, or with the Python packages.
    elsewhere = ("/etc/muster/", "/etc/apt/", "/var/lib/", "/run/", "/usr/bin/", "/usr/lib/muster")
    paths = re.findall(r"`(/(?:etc|usr|var|run)/[^`]+)`", table.split("## Build options")[0])
    packaged = [path for path in paths if not path.startswith(elsewhere)]
    assert len(packaged) > 4
    assert [path for path in packaged if f" .{path}" not in contents] == []
    for page in ("man1/muster.1.gz", "man8/musterd.8.gz", "man5/muster.toml.5.gz"):
        assert f"./usr/share/man/{page}" in contents
    said("dpkg-deb", "--extract", package, tmp_path / "files")
    documents = tmp_path / "files/usr/share/doc/muster"
    for old, new in a_script("redirects", monkeypatch).MOVED.items():
        page = documents / "docs" / old
        link = re.findall(r"has moved to \[.+\]\((.+)\)", page.read_text())[0]
        assert (page.parent / link).samefile(documents / "docs" / new)
    assert all(line.split()[1] == "root/root" for line in contents.splitlines())
    assert "muster.toml" not in said("dpkg-deb", "--info", package, "conffiles")
    (again,) = deb.build(tmp_path / "again", **made)
    assert again.read_bytes() == package.read_bytes()


# --- the manual pages -----------------------------------------------------------------------------


def test_the_manual_pages_describe_every_command_option_and_setting(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    pages = a_script("manpages", monkeypatch).pages()
    for word in COMMANDS:
        assert f'.SS "muster {word}"'.replace("-", "\\-") in pages["muster.1"]
    assert "\\fBmuster kv cas" in pages["muster.1"]
    for option in ("\\-\\-config FILE", "\\-\\-join ADDRESS", "\\-\\-set SECTION.KEY=VALUE"):
        assert option in pages["musterd.8"]
    for name, section in SECTIONS.items():
        assert f'.SH "[{name}]"' in pages["muster.toml.5"]
        for key in section.__struct_fields__:
            markers = (f"\\fB{key} = ", f'.SH "[{name}.{key}]"')  # a setting, or a table of its own
            is_old = f"{name}.{key}" in RENAMED
            assert is_old or any(marker in pages["muster.toml.5"] for marker in markers), key
    for page, codes in (("muster.1", ("0", "9", "141")), ("musterd.8", ("0", "70", "78"))):
        text = pages[page].partition(".SH EXIT STATUS")[2]
        assert all(f".TP\n\\fB{code}\\fR\n" in text for code in codes)


@pytest.mark.integration
@pytest.mark.skipif(shutil.which("groff") is None, reason="needs groff: apt-get install groff-base")
@pytest.mark.parametrize(
    "page", ["muster.1", "musterd.8", "muster-keeper.8", "muster-api.8", "muster.toml.5"]
)
def test_a_manual_page_is_formatted_without_a_warning(
    page: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / page).write_text(a_script("manpages", monkeypatch).pages()[page])
    command = ["groff", "-man", "-Tutf8", "-k", "-w", "mac", "-w", "reg", "-w", "syntax"]
    done = subprocess.run([*command, tmp_path / page], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    plain = re.sub(".\b", "", done.stdout)  # bold letters are struck twice
    assert {"NAME", "SEE ALSO"} <= set(plain.splitlines())  # the first and the last section
