"""`make release`, with apt, dpkg and gpg as judges. `make test-systemd` builds a whole release."""

from __future__ import annotations

import itertools
import json
import os
import shutil
import subprocess
import sysconfig
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from muster import __version__
from muster.base.syncing import LIBRARY
from testkit.builds import a_package, a_script, said, write_files
from testkit.file_systems import public_directory

TOOLS = ("apt-get", "gpg", "gpg-agent", "git", "cc", "objdump")
pytestmark = pytest.mark.skipif(not all(map(shutil.which, TOOLS)), reason=f"needs {TOOLS}")

CONTENT = {"usr/share/doc/muster/sbom.cdx.json": "{}", f"usr/lib/muster/{LIBRARY.name}": ""}
LABELS = {"bookworm": "deb12", "trixie": "deb13"}
TARGETS = [("bookworm", "amd64"), ("bookworm", "arm64"), ("trixie", "amd64")]
COMMIT = "git -c user.name=a -c user.email=a@example.org commit -q --allow-empty -m more"


@pytest.fixture(scope="module", autouse=True)
def keyring() -> Iterator[None]:
    """Its path is short, because it holds sockets."""
    with public_directory() as home, pytest.MonkeyPatch.context() as patch:
        patch.setenv("GNUPGHOME", home)
        create = ("gpg", "--batch", "--passphrase=", "--quick-generate-key")
        for name, usage in (("maintainer", "sign"), ("stranger", "sign"), ("certifier", "cert")):
            said(*create, f"{name}@example.org", "ed25519", usage)
        said("gpg", "--cert-digest-algo=SHA1", *create[1:], "ancient", "rsa2048", "sign")
        yield
        said("gpgconf", "--kill", "gpg-agent")


def built_for(directory: Path, suite: str, architecture: str) -> Path:
    fields = {"Version": f"0.4.0-1+{LABELS[suite]}", "Architecture": architecture}
    return a_package(directory, {**fields, "Built-For": suite, "Commit": "0123abc"}, CONTENT)


@pytest.fixture
def files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A release with the packages of three machines."""
    release = a_script("release", monkeypatch)
    packages = [release.read_package(built_for(tmp_path, *target)) for target in TARGETS]
    write_files(tmp_path, {"release/musterd.whl": "a wheel"})
    release.assemble(tmp_path / "release", packages, release.find_key("maintainer"))
    return tmp_path / "release"


def download(files: Path, suite: str = "trixie", architecture: str = "amd64") -> str:
    """Let an apt with only this source fetch the package. Returns its name, or apt's errors."""
    root = files.with_name("host")
    source = f"deb [signed-by={files}/apt/muster.asc] copy:{files}/apt {suite} main\n"
    settings = f'Dir "{root}"; APT::Architecture "{architecture}"; APT::Sandbox::User "root";\n'
    settings += f'APT::Architectures "{architecture}";\n'
    write_files(root, {"etc/apt/sources.list": source, "apt.conf": settings})
    write_files(root, {"var/lib/dpkg/status": ""})
    for name in ("etc/apt/apt.conf.d", "etc/apt/preferences.d", "var/cache/apt", "var/lib/apt"):
        (root / name).mkdir(parents=True)
    done = subprocess.run(
        ["sh", "-c", "apt-get -qq update && apt-get -qq download muster && ls *.deb"],
        env={**os.environ, "APT_CONFIG": str(root / "apt.conf"), "LC_ALL": "C"},
        cwd=root,
        capture_output=True,
        text=True,
        check=False,
    )
    assert bool(done.returncode) == bool(done.stderr), done.stderr
    return done.stderr or done.stdout.strip()


@pytest.mark.parametrize(("suite", "architecture"), TARGETS)
def test_apt_gets_the_package_for_its_host(files: Path, suite: str, architecture: str) -> None:
    wanted = f"muster_0.4.0-1+{LABELS[suite]}_{architecture}.deb"
    assert download(files, suite, architecture) == wanted


@pytest.mark.parametrize(
    ("pattern", "error"),
    [
        ("*.deb", "Hash Sum mismatch"),
        ("Packages", "Hash Sum mismatch"),
        ("InRelease", "not signed"),
    ],
)
def test_apt_refuses_a_changed_file(files: Path, pattern: str, error: str) -> None:
    for file in (files / "apt").rglob(pattern):
        file.write_bytes(file.read_bytes().replace(b"muster", b"mister", 1))
    assert error in download(files)


def test_apt_refuses_the_source_if_it_trusts_another_key(files: Path) -> None:
    (files / "apt/muster.asc").write_text(said("gpg", "--armor", "--export", "stranger"))
    assert "not signed" in download(files)


def test_the_signed_checksums_cover_every_file(files: Path) -> None:
    verify = ["gpg", "--status-fd=1", "--verify", files / "SHA256SUMS.asc", files / "SHA256SUMS"]
    assert "maintainer@example.org" in said(*verify)
    checked = said("env", "-C", files, "LC_ALL=C", "sha256sum", "--check", "SHA256SUMS")
    unchecked = {path.name for path in files.iterdir() if f"{path.name}: OK" not in checked}
    assert unchecked == {"SHA256SUMS", "SHA256SUMS.asc", "apt"}
    assert checked.count(".cdx.json") == len(TARGETS)
    (files / "SHA256SUMS").write_text("others")
    assert b"BADSIG" in subprocess.run(verify, capture_output=True, check=False).stdout


def test_two_packages_for_the_same_hosts_are_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    release = a_script("release", monkeypatch)
    package = release.read_package(built_for(tmp_path, "trixie", "amd64"))
    with pytest.raises(release.BuildError, match="two packages are for trixie on amd64"):
        release.assemble(tmp_path, [package, package], release.find_key("maintainer"))


def test_versions_rise_with_muster_and_with_debian(monkeypatch: pytest.MonkeyPatch) -> None:
    distribution = a_script("distribution", monkeypatch).Distribution
    versions = [
        distribution(suite, label).package_version(version, revision="1")
        for version in ("0.4.0.dev0", "0.4.0rc1", "0.4.0", "0.4.1")
        for suite, label in {**LABELS, "forky": "deb14"}.items()
    ]
    for older, newer in itertools.pairwise(["0.3.0-1", *versions]):
        said("dpkg", "--compare-versions", older, "lt", newer)


def test_the_tag_of_a_wheel_says_what_its_library_needs(monkeypatch: pytest.MonkeyPatch) -> None:
    dists = a_script("python_dists", monkeypatch)
    headers = "  NEEDED  libc.so.6\n 04 GLIBC_2.33\n 03 GLIBC_2.7\n 02 GLIBC_2.2.5\n"
    assert dists.manylinux_tag(headers, machine="x86_64") == "manylinux_2_33_x86_64"
    with pytest.raises(dists.BuildError, match="needs libasan"):
        dists.manylinux_tag(f"{headers} NEEDED libasan.so.8", machine="x86_64")


def test_the_bill_has_each_dependency_with_its_licence(monkeypatch: pytest.MonkeyPatch) -> None:
    site = sysconfig.get_path("purelib").lstrip("/")
    text = a_script("sbom", monkeypatch).bill_of_materials(Path("/"), site=site, version="1")
    bill = json.loads(text)
    components = {each["bom-ref"]: each for each in bill["components"]}
    needed = [name for each in bill["dependencies"] for name in each["dependsOn"]]
    assert {"cloudpickle", "cffi", "musterd"} <= set(needed)
    assert [name for name in needed if not components[name]["licenses"]] == []


# --- refusals -------------------------------------------------------------------------------------


@pytest.fixture
def refusal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> Callable[..., str]:
    """Runs `make release` in an empty checkout, and returns its one line. The last check, which is
    that of the Python, always fails."""
    tree = tmp_path / "tree"
    said("git", "init", tree)
    monkeypatch.chdir(tree)
    said("sh", "-c", COMMIT)
    monkeypatch.setattr(a_script("building", monkeypatch), "ROOT", tree)
    monkeypatch.setattr(a_script("distribution", monkeypatch), "SYSTEM_PYTHON", tree / "python3")

    def run(*arguments: str) -> str:
        assert a_script("release", monkeypatch).main(arguments) == 2
        (line,) = capsys.readouterr().err.splitlines()
        return line

    return run


@pytest.mark.parametrize(
    ("key", "reason"),
    [
        ("", "needs a GPG key"),
        ("nobody", "found no secret key nobody"),
        ("example.org", "2 keys match"),
        ("certifier", "not for signing"),
        ("ancient", "SHA-1"),
    ],
)
def test_a_release_needs_one_key(refusal: Callable[..., str], key: str, reason: str) -> None:
    assert reason in refusal(f"--key={key}")


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ("touch new.py", "not committed, such as new.py"),
        ("git tag v9.9", f"the tag is v9.9, but the version is {__version__}"),
        (f"git tag v{__version__} && {COMMIT}", "is on another commit"),
        (f"git tag v{__version__}", "is not this distribution's Python"),
    ],
)
def test_a_release_checks_its_tree(refusal: Callable[..., str], change: str, reason: str) -> None:
    said("sh", "-c", change)
    assert reason in refusal("--key=maintainer")


def test_a_package_of_another_commit_is_refused(
    refusal: Callable[..., str], tmp_path: Path
) -> None:
    package = built_for(tmp_path, "trixie", "amd64")
    assert "was built from 0123abc" in refusal("--key=maintainer", f"--packages={package}")


def test_a_release_names_the_missing_tools(
    refusal: Callable[..., str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    assert "apt-get install git gpg" in refusal("--key=maintainer")
