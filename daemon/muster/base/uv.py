"""Runs uv, which resolves and installs the packages of `muster run --deps`."""

from __future__ import annotations

import configparser
import re
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final

import msgspec

from muster_protocol.errors import LocalError

OWN_PYTHON: Final = f"{sys.version_info.major}.{sys.version_info.minor}"

_INDEX_VARIABLES: Final = (
    *("UV_INDEX", "UV_DEFAULT_INDEX", "UV_INDEX_URL", "UV_EXTRA_INDEX_URL"),
    *("UV_FIND_LINKS", "UV_CONFIG_FILE", "UV_NO_CONFIG"),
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


def sources_of_pip(environ: Mapping[str, str], project: Path | None = None) -> PackageSources:
    """This user's settings for pip, which uv does not read. Empty if uv has its own. Errors:
    LocalError."""
    home = Path(environ.get("HOME", "/"))
    user = Path(environ.get("XDG_CONFIG_HOME") or home / ".config")
    of_uv = [Path("/etc/uv/uv.toml"), user / "uv/uv.toml"]
    if project is not None:
        of_uv += [project / "uv.toml", project / "pyproject.toml"]
    has_variable = any(environ.get(name) for name in _INDEX_VARIABLES)
    if has_variable or any(_INDEX_SETTING.search(_read_if_present(file)) for file in of_uv):
        return PackageSources()
    folders = (Path("/etc/xdg/pip"), Path("/etc"), home / ".pip", user / "pip", Path(sys.prefix))
    settings = _pip_settings([folder / "pip.conf" for folder in folders], environ)
    links = settings.get("find-links", "").split()
    sources = package_sources(
        settings.get("index-url", ""),
        settings.get("extra-index-url", "").split(),
        [link for link in links if "://" in link or Path(link).exists()],  # pip skips the others
        no_index=settings.get("no-index", "").lower() in ("1", "true", "yes", "on"),
    )
    trust = {"SSL_CERT_FILE": "cert", "UV_INSECURE_HOST": "trusted-host"}
    variables = {
        name: " ".join(settings[key].split()) for name, key in trust.items() if key in settings
    }
    return PackageSources(sources.variables | variables, sources.options)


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
) -> None:
    """Run uv to its end. `on_line` gets its messages. Errors: UvFailed."""
    try:
        from uv import find_uv_bin

        command = [find_uv_bin(), "--color=never", "--no-python-downloads", *arguments]
    except (ImportError, FileNotFoundError) as error:
        raise UvFailed("uv is missing from muster's installation: install muster again") from error
    lines = []
    with subprocess.Popen(  # noqa: S603 (no shell reads the arguments)
        command,
        cwd=directory,
        env={**environ, "UV_NO_WRAP": "1"},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        encoding="utf-8",
        errors="replace",
    ) as process:
        assert process.stderr is not None
        for line in process.stderr:
            lines.append(line)
            on_line(line.strip())
    if process.returncode:
        raise UvFailed(_reason("".join(lines)) or f"uv ended with exit code {process.returncode}")


def _reason(output: str) -> str:
    """uv's error with its causes, without the passwords of URLs. Its hints name its own options."""
    start = _ERROR_START.search(output)
    error = re.split(r"\n\s*(?:hint|help):", output[start.end() if start else 0 :])[0]
    causes = (" ".join(cause.split()).rstrip(":") for cause in _ERROR_CAUSE.split(error))
    return re.sub(r"//[^/\s]*@", "//", ": ".join(causes))
