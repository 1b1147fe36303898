"""Runs uv, which resolves and installs the packages of `muster run --deps`."""

from __future__ import annotations

import configparser
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final

import msgspec

from muster_protocol.errors import LocalError

OWN_PYTHON: Final = f"{sys.version_info.major}.{sys.version_info.minor}"

_INDEX_VARIABLES: Final = (
    *("UV_INDEX", "UV_DEFAULT_INDEX", "UV_INDEX_URL", "UV_EXTRA_INDEX_URL"),
    *("UV_CONFIG_FILE", "UV_NO_CONFIG"),
)
_INDEX_SETTING: Final = re.compile(
    r"^\s*(\[\[(tool\.uv\.)?index]]|(index|(extra-)?index-url|find-links|no-index)\s*=)",
    re.MULTILINE,
)
_ERROR_START: Final = re.compile(r"^\s*(error:|\N{MULTIPLICATION SIGN})", re.MULTILINE)
_ERROR_CAUSE: Final = re.compile(r"\n\s*(?:[├╰]─▶|Caused by:|cause:)")


class UvFailed(LocalError):
    """The text is uv's reason, in one line."""


class PackageSources(msgspec.Struct, frozen=True):
    """Where uv finds packages. URLs are in `variables`: they may have passwords, and every user
    can read the options of a process."""

    variables: dict[str, str] = {}
    options: tuple[str, ...] = ()


def package_sources(
    default: str, others: Sequence[str], wheels: Sequence[str], *, no_index: bool
) -> PackageSources:
    """These indexes and directories of wheels. As with pip, all of them count alike. `default`:
    "" for uv's own."""
    variables = {
        "UV_DEFAULT_INDEX": default,
        "UV_INDEX": " ".join(others),
        "UV_FIND_LINKS": ",".join(wheels),
        "UV_INDEX_STRATEGY": "unsafe-best-match" if others else "",
    }
    given = {name: value for name, value in variables.items() if value}
    return PackageSources(given, ("--no-index",) if no_index else ())


def single_sources(environ: Mapping[str, str], options: Sequence[str]) -> list[PackageSources]:
    """For each source that these settings name, the changes with which uv prefers it. An empty
    value unsets a variable. The list is empty if uv has no choice."""
    links = [link for link in environ.get("UV_FIND_LINKS", "").split(",") if link]
    singles = [PackageSources({"UV_FIND_LINKS": link}, ("--no-index",)) for link in links]
    if "--no-index" not in options:
        for index in ("", *environ.get("UV_INDEX", "").split()):
            only = {"UV_INDEX": index, "UV_FIND_LINKS": "", "UV_INDEX_STRATEGY": ""}
            singles.append(PackageSources(only))
    return singles if len(singles) > 1 else []


def sources_of_developer(environ: Mapping[str, str], directory: Path) -> PackageSources:
    """The settings that a user has in the current `directory`, in a form that also holds for a
    build, which has another directory and maybe another home. Errors: LocalError."""
    prefixes = ("UV_", "XDG_CONFIG_", "NETRC")
    variables = {name: value for name, value in environ.items() if name.startswith(prefixes)}
    if "HOME" in environ:
        variables.setdefault("XDG_CONFIG_HOME", f"{environ['HOME']}/.config")
    files = (each / "uv.toml" for each in (directory, *directory.parents))
    nearest = None if "UV_NO_CONFIG" in environ else next(filter(_names_index, files), None)
    if file := environ.get("UV_CONFIG_FILE") or nearest:
        variables["UV_CONFIG_FILE"] = str(directory / file)
    sources = sources_of_pip({**environ, **variables})
    return PackageSources(variables | sources.variables, sources.options)


def sources_of_pip(
    environ: Mapping[str, str], project: Path | None = None, listed: Sequence[str] = ()
) -> PackageSources:
    """This user's settings for pip, which uv does not read. They yield to every index that uv's
    settings or the lines of a requirements.txt (`listed`) name. Errors: LocalError."""
    home = Path(environ.get("HOME", "/"))
    user = Path(environ.get("XDG_CONFIG_HOME") or home / ".config")
    of_uv = [Path("/etc/uv/uv.toml"), user / "uv/uv.toml"]
    for folder in (project, *project.parents) if project else ():
        of_uv += [folder / "uv.toml", folder / "pyproject.toml"]
    settings = {}
    if not (any(map(environ.get, _INDEX_VARIABLES)) or any(map(_names_index, of_uv))):
        folders = Path("/etc/xdg/pip"), Path("/etc"), home / ".pip", user / "pip", Path(sys.prefix)
        settings = _pip_settings([folder / "pip.conf" for folder in folders], environ)
    has_default = any(line.startswith(("-i", "--index-url")) for line in listed)
    if has_default:
        settings["index-url"] = ""
    has_index = has_default or any(line.startswith("--extra-index-url") for line in listed)
    no_index = settings.get("no-index", "").lower() in ("1", "true", "yes", "on")
    if has_index and not no_index:
        settings |= {"extra-index-url": "", "find-links": ""}
    links = settings.get("find-links", "").split()
    links = [link for link in links if "://" in link or Path(link).exists()]  # as in pip
    links += filter(None, environ.get("UV_FIND_LINKS", "").split(","))
    sources = package_sources(
        settings.get("index-url", ""),
        settings.get("extra-index-url", "").split(),
        [str(Path(link).absolute()) if Path(link).exists() else link for link in links],
        no_index=no_index,
    )
    trust = {"SSL_CERT_FILE": "cert", "UV_INSECURE_HOST": "trusted-host"}
    variables = {
        name: " ".join(settings[key].split()) for name, key in trust.items() if key in settings
    }
    return PackageSources(sources.variables | variables, sources.options)


def _names_index(file: Path) -> bool:
    return _INDEX_SETTING.search(_read_if_present(file)) is not None


def _pip_settings(files: list[Path], environ: Mapping[str, str]) -> dict[str, str]:
    """Later files win over earlier ones, and variables over files."""
    if named := environ.get("PIP_CONFIG_FILE"):
        files = [] if named == "/dev/null" else [*files, Path(named)]
    parser = configparser.RawConfigParser()
    for file in files:
        try:
            parser.read_string(_read_if_present(file))
        except configparser.Error as error:
            raise LocalError(f"{file} is no valid configuration of pip") from error
    sections = [name for name in ("global", "install") if parser.has_section(name)]
    pairs = [pair for section in sections for pair in parser.items(section)]
    pairs += [(name[4:], value) for name, value in environ.items() if name.startswith("PIP_")]
    return {name.lower().replace("_", "-"): value for name, value in pairs if value}


def _read_if_present(file: Path) -> str:
    try:
        return file.read_text(encoding="utf-8", errors="replace")
    except (FileNotFoundError, NotADirectoryError, PermissionError):
        return ""  # pip and uv would not read it either


def run_uv(
    *arguments: str | Path,
    directory: Path,
    environ: Mapping[str, str],
    on_line: Callable[[str], object] = lambda _line: None,
) -> str:
    """Run uv to its end, and return its output. `on_line` gets its messages. Errors: UvFailed."""
    try:
        from uv import find_uv_bin

        command = [find_uv_bin(), "--color=never", "--no-python-downloads", *arguments]
    except (ImportError, FileNotFoundError) as error:
        raise UvFailed("uv is missing from muster's installation: install muster again") from error
    lines = []
    with (
        tempfile.TemporaryFile() as output,
        subprocess.Popen(  # noqa: S603 (no shell reads the arguments)
            command,
            cwd=directory,
            env={**environ, "UV_NO_WRAP": "1"},
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.PIPE,
            encoding="utf-8",
            errors="replace",
        ) as process,
    ):
        assert process.stderr is not None
        for line in process.stderr:
            lines.append(line)
            on_line(line.strip())
        process.wait()
        output.seek(0)
        printed = os.fsdecode(output.read())
    if process.returncode:
        raise UvFailed(_reason("".join(lines)) or f"uv ended with exit code {process.returncode}")
    return printed


def _reason(output: str) -> str:
    """uv's error with its causes, without the passwords of URLs. Its hints name its own options."""
    start = _ERROR_START.search(output)
    error = re.split(r"\n\s*(?:hint|help):", output[start.end() if start else 0 :])[0]
    causes = (" ".join(cause.split()).rstrip(":") for cause in _ERROR_CAUSE.split(error))
    return re.sub(r"//[^/\s]*@", "//", ": ".join(causes))
