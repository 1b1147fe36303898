"""The Python packages that muster needs to run, on the Python that runs this."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Iterable
from importlib.metadata import requires

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from building import ROOT, BuildError


def runtime_lock() -> list[str]:
    """Their part of requirements.lock, with its hashes. Errors: BuildError if it lacks one."""
    lock = (ROOT / "requirements.lock").read_text(encoding="utf-8")
    blocks = re.findall(r"^[a-z].*?(?=^\S|\Z)", lock, flags=re.MULTILINE | re.DOTALL)
    locked = {str(canonicalize_name(each.partition("==")[0])): each.rstrip() for each in blocks}
    needed = sorted(dependency_graph().keys() - {"musterd"})
    if missing := [name for name in needed if name not in locked]:
        raise BuildError(f"requirements.lock lacks {', '.join(missing)}: make update-locks")
    return [locked[name] for name in needed]


def dependency_graph() -> dict[str, set[str]]:
    """musterd and each package that it needs, with their direct dependencies. Extras count where
    some package asks for them."""
    with (ROOT / "pyproject.toml").open("rb") as file:
        direct = tomllib.load(file)["project"]["dependencies"]
    graph: dict[str, set[str]] = {"musterd": set()}
    seen: set[tuple[str, str]] = set()
    queue = [("musterd", wanted) for wanted in _applying(direct, extra="")]
    while queue:
        parent, wanted = queue.pop()
        name = canonicalize_name(wanted.name)
        graph[parent].add(name)
        graph.setdefault(name, set())
        for extra in ("", *sorted(wanted.extras)):
            if (name, extra) not in seen:
                seen.add((name, extra))
                queue += [(name, each) for each in _applying(requires(name) or (), extra=extra)]
    return graph


def _applying(texts: Iterable[str], *, extra: str) -> list[Requirement]:
    parsed = map(Requirement, texts)
    return [each for each in parsed if not each.marker or each.marker.evaluate({"extra": extra})]
