"""Python projects of many shapes. Each prints a line that shows which code and files it has.

Two indexes exist, and `@MAIN@` and `@OTHER@` stand for their URLs. Both have their own builds of
`colour` 1 and 2, and of `shape` 1.
"""

from __future__ import annotations

from dataclasses import dataclass

BACKENDS = {
    "setuptools": (["setuptools"], "setuptools.build_meta"),
    "scm": (["setuptools", "setuptools-scm"], "setuptools.build_meta"),
    "hatch": (["hatchling"], "hatchling.build"),
    "poetry": (["poetry-core"], "poetry.core.masonry.api"),
    "uv": (["uv_build"], "uv_build"),
}

MODULE = """
from importlib.metadata import version
from pathlib import Path

def facts():
    here = Path(__file__).parent
    data = sorted(file.read_text() for file in here.rglob("*.txt"))
    return version(__name__), data

def main():
    print("result:", facts(), Path(__file__).relative_to(Path.cwd()))
"""


@dataclass(frozen=True)
class Layout:
    """The shell command `setup` runs in the project first. `command` follows `uv run` and
    `muster run`, which both start in `directory`."""

    files: dict[str, str]
    setup: str = ""
    command: str = "main.py"
    directory: str = "."


def project(*needs: str, name: str = "app", backend: str = "", more: str = "") -> str:
    version = 'dynamic = ["version"]' if backend == "scm" else 'version = "1.5"'
    text = f'[project]\nname = "{name}"\n{version}\ndependencies = {list(needs)}\n{more}\n'
    if backend:
        requires, module = BACKENDS[backend]
        text += f'[build-system]\nrequires = {requires}\nbuild-backend = "{module}"\n'
    return text


def prints(modules: str, expression: str, header: str = "") -> dict[str, str]:
    lines = ["/// script", *header.splitlines(), "///"] if header else []
    comments = "".join(f"# {line}\n" for line in lines)
    return {"main.py": f"{comments}import {modules}\nprint('result:', {expression})\n"}


def package(backend: str, below: str, more: str = "") -> dict[str, str]:
    return {
        "pyproject.toml": project("colour", backend=backend, more=more),
        f"{below}/app/__init__.py": MODULE,
        f"{below}/app/rules/a.txt": "a rule",
        "main.py": "import app\napp.main()\n",
    }


def library(name: str, backend: str, *needs: str, more: str = "") -> dict[str, str]:
    return {
        f"libs/{name}/pyproject.toml": project(*needs, name=name, backend=backend, more=more),
        f"libs/{name}/src/{name}/__init__.py": MODULE,
        f"libs/{name}/src/{name}/data.txt": f"data of {name}",
    }


def application(*needs: str, more: str = "") -> dict[str, str]:
    return {"pyproject.toml": project(*needs, more=more)}


LOCK = "uv lock --upgrade-package colour==1"
TAG = (
    "git init -q && git add . && git -c user.name=a -c user.email=a@b commit -qm a && git tag v3.1"
)
SCRIPTS = 'scripts.serve = "app:main"'
SOURCES = "[tool.uv.sources]\n"
MEMBERS = '[tool.uv.workspace]\nmembers = ["libs/*"]\n'
EXPLICIT = f"""{SOURCES}shape.index = "other"
[[tool.uv.index]]
name = "other"
url = "@OTHER@"
explicit = true"""
COLOUR = prints("colour", "colour.VERSION, colour.ORIGIN")
ORIGINS = ("colour, shape", "colour.VERSION, colour.ORIGIN, shape.ORIGIN")
ONE = prints("a", "a.facts()")
BOTH = prints("a, b", "a.facts(), b.facts()")
NEEDS_A = application("a", more=f'{SOURCES}a.path = "libs/a"')
WORKSPACE = {
    **library("a", "hatch", "b", more=f"{SOURCES}b.workspace = true"),
    **library("b", "setuptools", "colour"),
    "pyproject.toml": MEMBERS,
    "libs/a/main.py": BOTH["main.py"],
    **BOTH,
}
INSTALL = "uv venv && uv pip install --python .venv -r requirements.txt"

LAYOUTS = {
    "setuptools-src": Layout(package("setuptools", "src")),
    "setuptools-flat": Layout(package("setuptools", "."), LOCK),
    "setuptools-package-dir": Layout(
        package("setuptools", "lib", '[tool.setuptools]\npackage-dir."" = "lib"')
    ),
    "setuptools-stale-build": Layout(
        package("setuptools", ".", SCRIPTS) | {"build/lib/app/__init__.py": "main = print"},
        command="serve",
    ),
    "setuptools-scm": Layout(
        package("scm", "src", '[tool.setuptools_scm]\nversion_file = "src/app/built.txt"'), TAG
    ),
    "hatch-src": Layout(package("hatch", "src", SCRIPTS), LOCK, "serve"),
    "hatch-flat": Layout(package("hatch", ".")),
    "poetry-src": Layout(package("poetry", "src")),
    "poetry-flat": Layout(package("poetry", ".", SCRIPTS), LOCK, "serve"),
    "uv-build": Layout(package("uv", "src")),
    "package-without-backend": Layout(package("", "src", "[tool.uv]\npackage = true")),
    "backend-without-package": Layout(
        package("hatch", "src", "[tool.uv]\npackage = false")
        | prints("importlib.util", "importlib.util.find_spec('app')")
    ),
    "locked": Layout(application("colour") | COLOUR, LOCK),
    "outdated-lock": Layout(
        application("colour") | prints(*ORIGINS) | {"new": project("colour", "shape")},
        f"{LOCK} && mv new pyproject.toml",
    ),
    "lock-shares-packages-with-muster": Layout(
        application("attrs; os_name == 'nt'", "idna; os_name == 'posix'", "colour") | COLOUR, LOCK
    ),
    "override": Layout(
        application("colour>1", more='[tool.uv]\noverride-dependencies = ["colour==1"]') | COLOUR
    ),
    "linked-hidden-and-empty-directories": Layout(
        application()
        | {"../common/a.txt": "", ".settings/b.txt": "", ".musterignore": "!.settings/"}
        | prints("os", "*map(os.listdir, ['linked', '.settings', 'out'])"),
        "ln -s ../common linked && mkdir out",
    ),
    "two-indexes": Layout(application("colour", "shape", more=EXPLICIT) | prints(*ORIGINS), LOCK),
    "nested-path-dependencies": Layout(
        NEEDS_A
        | library("a", "poetry", "b", more=f'{SOURCES}b = {{path = "../b", editable = true}}')
        | library("b", "setuptools")
        | BOTH
    ),
    "path-dependency-with-stale-build": Layout(
        NEEDS_A
        | {"libs/a/pyproject.toml": project(name="a"), "libs/a/a/__init__.py": MODULE}
        | {"libs/a/build/lib/a/__init__.py": "facts = list"}
        | ONE,
        "touch -d 2020-01-01 libs/a/build/lib/a/__init__.py",
    ),
    "path-dependency-with-scm-data": Layout(
        NEEDS_A | library("a", "scm", more='[tool.setuptools_scm]\nroot = "../.."') | ONE, TAG
    ),
    "git-subdirectory": Layout(
        application("a @ git+@HERE@#subdirectory=libs/a") | library("a", "hatch") | ONE,
        f"{TAG} && uv lock",
    ),
    "workspace-root": Layout(
        WORKSPACE
        | application("a; os_name == 'posix'", more=f"{MEMBERS}{SOURCES}a.workspace = true")
    ),
    "workspace-without-root-project": Layout(WORKSPACE, LOCK),
    "workspace-member": Layout(WORKSPACE, LOCK, directory="libs/a"),
    "requirements-with-index": Layout(
        {"requirements.txt": "--extra-index-url @OTHER@\ncolour==1"} | COLOUR, INSTALL
    ),
    "requirements-with-setup-py": Layout(
        package("", "src")
        | {"requirements.txt": "-e ."}
        | {"setup.py": "import setuptools\nsetuptools.setup(name='app', version='2')"},
        f"rm pyproject.toml && {INSTALL}",
    ),
    "script-with-lock": Layout(
        prints(*ORIGINS, 'dependencies = ["colour", "shape"]'), f"{LOCK} --script main.py"
    ),
    "script-with-two-indexes": Layout(
        prints(*ORIGINS, f'dependencies = ["colour", "shape"]\n{EXPLICIT}')
    ),
    "newest-release-is-for-other-platforms": Layout(
        prints("ahead", "ahead.VERSION", 'dependencies = ["ahead"]')
    ),
}
