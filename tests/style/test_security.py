"""SECURITY.md agrees with the code: its files and ports, and what unpacks or starts a shell."""

from __future__ import annotations

import ast
import functools
import io
import operator
import re
import zipfile
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from muster.agents.process.loading import CannotLoad, unpack
from muster.base.config.schema import Config
from muster.membership.discovery.sources import multicast
from muster.scheduler.keeper_link import PORT_OFFSET
from muster_protocol.programs.artifacts import STORED_CODE_BYTES_MAX

ROOT = Path(__file__).parents[2]
TEXT = (ROOT / "SECURITY.md").read_text(encoding="utf-8")
PACKAGES = [
    ROOT / name
    for name in ("daemon/muster", "protocol/muster_protocol", "simulator/muster_simulator")
]
ARCHIVE_MODULES = {
    "zipfile", "tarfile", "zipimport", "gzip", "bz2", "lzma", "compression", "zstandard", "brotli",
    "lz4", "snappy",
}  # fmt: skip
ARCHIVE_FUNCTIONS = {"decompress", "decompressobj", "unpack_archive", "extract", "extractall"}
ARCHIVE_COMMANDS = {"tar", "unzip", "gzip", "gunzip", "zcat", "xz", "unxz", "bzip2", "zstd", "cpio"}
UNPICKLES = "client/batches/pickling.py"
"""The one file that loads pickles and bytecode, for executors."""

PACK_ONLY = {"health/commands/debug.py", "agents/commands/packing.py"}
"""Files that write archives and read none."""


def section(heading: str) -> str:
    return TEXT.split(f"\n## {heading}\n")[1].split("\n## ")[0]


def files_in(text: str) -> set[str]:
    return set(re.findall(r"`([\w/]+\.(?:py|service|lock))`", text))


@functools.cache
def sources() -> list[tuple[str, ast.Module]]:
    return [
        (path.relative_to(package).as_posix(), ast.parse(path.read_text(encoding="utf-8")))
        for package in PACKAGES
        for path in sorted(package.rglob("*.py"))
    ]


@pytest.fixture(scope="module", autouse=True)
def _forget_sources() -> Iterator[None]:
    """The garbage collector would walk all these trees during every later test."""
    yield
    sources.cache_clear()


def files_that(does: Callable[[ast.AST], bool]) -> set[str]:
    return {name for name, tree in sources() if any(map(does, ast.walk(tree)))}


def imported(node: ast.AST) -> set[str]:
    if isinstance(node, ast.Import):
        return {alias.name.split(".")[0] for alias in node.names}
    return {(node.module or "").split(".")[0]} if isinstance(node, ast.ImportFrom) else set()


def used(node: ast.AST) -> set[str]:
    """The names of functions that come from elsewhere."""
    if isinstance(node, ast.ImportFrom):
        return {alias.name for alias in node.names}
    return {node.attr} if isinstance(node, ast.Attribute) else set()


def words(node: ast.AST) -> list[str]:
    """The literal words of what may be a command line; "" for each other element."""
    elements = node.elts if isinstance(node, ast.Tuple | ast.List) else []
    return [str(each.value) if isinstance(each, ast.Constant) else "" for each in elements]


def unpacks(node: ast.AST) -> bool:
    command = {word.rpartition("/")[2] for word in words(node)[:1]}
    return bool(used(node) & ARCHIVE_FUNCTIONS or command & ARCHIVE_COMMANDS)


def handles_archives(node: ast.AST) -> bool:
    return unpacks(node) or bool(imported(node) & ARCHIVE_MODULES)


def starts_a_shell(node: ast.AST) -> bool:
    if isinstance(node, ast.keyword):
        return node.arg == "shell" and getattr(node.value, "value", None) is True
    is_of_os = isinstance(node, ast.Attribute) and getattr(node.value, "id", "") == "os"
    return "-c" in words(node)[1:] or (is_of_os and bool(used(node) & {"system", "popen"}))


def evaluates(node: ast.AST) -> bool:
    is_builtin = isinstance(node, ast.Call) and getattr(node.func, "id", "") in ("eval", "exec")
    return is_builtin or bool(imported(node) & {"marshal", "shelve", "yaml"})


@pytest.mark.parametrize("name", sorted(files_in(TEXT)))
def test_a_file_that_the_page_names_is_there(name: str) -> None:
    assert any((home / name).is_file() for home in (ROOT, *PACKAGES))


def test_each_protection_names_a_file() -> None:
    rows = [line for line in section("Protections").split("\n") if line.startswith("| ")][1:]
    assert len(rows) > 10
    assert [row for row in rows if not files_in(row)] == []


def test_the_ports_are_the_defaults() -> None:
    rows = re.findall(r"^\| \D+(\d+)(.*?) \| .* \| `([\w.]+)` \|$", section("Ports"), re.MULTILINE)
    assert len(rows) == 7
    for port, where, setting in rows:
        default = operator.attrgetter(setting)(Config())
        assert default == (int(port) if setting.endswith(".port") else False), setting
        if setting == "node.keeper_port":
            assert int(port) == Config().node.port + PORT_OFFSET
        if setting == "discovery.multicast":
            groups = f", to {multicast.GROUP} or {multicast.GROUP_V6}"
            assert (int(port), where) == (multicast.PORT, groups)


@pytest.mark.slow
def test_the_page_names_every_file_that_unpacks_or_starts_a_shell() -> None:
    found = (files_that(handles_archives) - PACK_ONLY) | files_that(starts_a_shell)
    assert found | {UNPICKLES} == files_in(section("Code, archives and shells"))
    assert files_that(unpacks).isdisjoint(PACK_ONLY)


@pytest.mark.slow
def test_nothing_evaluates_text() -> None:
    """PyYAML's loaders can make objects. The one module that imports it only takes its events."""
    reader = "compose/yaml_files.py"
    assert files_that(evaluates) == {reader, UNPICKLES}
    text = (ROOT / "daemon/muster" / reader).read_text(encoding="utf-8")
    assert [ast.unparse(node) for node in ast.walk(ast.parse(text)) if evaluates(node)] == [
        "import yaml"
    ]
    used = set(re.findall(r"(?<!tag:)\byaml\.(\w+)", text))
    assert {name for name in used if not name.endswith(("Event", "Error"))} == {
        "parse",
        "BaseLoader",
    }


@pytest.mark.parametrize(
    ("finds", "code"),
    [
        (handles_archives, "import zipfile"),
        (handles_archives, "from tarfile import open"),
        (handles_archives, "from zlib import decompress"),
        (handles_archives, "zlib.decompressobj()"),
        (handles_archives, "shutil.unpack_archive(name)"),
        (handles_archives, "run(('/bin/tar', *words))"),
        (starts_a_shell, "run(text, shell=True)"),
        (starts_a_shell, "run([shell, '-c', text])"),
        (starts_a_shell, "os.system(text)"),
        (evaluates, "eval(text)"),
    ],
)
def test_the_search_finds_each_form(finds: Callable[[ast.AST], bool], code: str) -> None:
    assert any(map(finds, ast.walk(ast.parse(code))))


def zipped(files: dict[str, bytes]) -> bytes:
    content = io.BytesIO()
    with zipfile.ZipFile(content, "w", zipfile.ZIP_DEFLATED) as archive:
        for name, data in files.items():
            archive.writestr(name, data)
    return content.getvalue()


def test_code_that_unpacks_to_more_than_the_limit_is_refused(tmp_path: Path) -> None:
    with pytest.raises(CannotLoad, match="more than"):
        unpack(zipped({"agent.py": b"#", "data": bytes(STORED_CODE_BYTES_MAX)}), tmp_path)
    assert list(tmp_path.iterdir()) == []


def test_code_is_unpacked_only_into_its_directory(tmp_path: Path) -> None:
    unpack(zipped({"../a.py": b"", f"{tmp_path}/b.py": b""}), tmp_path / "code")
    assert list(tmp_path.iterdir()) == [tmp_path / "code"]
