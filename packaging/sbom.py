"""The bill of materials of a Debian package, in CycloneDX 1.6: the Python packages that it holds.

Libraries that are compiled into one of those are in that package's own bill (PEP 770), to which its
component refers. There is no timestamp or serial number, so the same tree gives the same text.
"""

from __future__ import annotations

import json
from importlib.metadata import Distribution, distributions
from pathlib import Path

from packaging.utils import canonicalize_name

from runtime_lock import dependency_graph


def bill_of_materials(root: Path, *, site: str, version: str) -> str:
    """`root`: the package's files. `site`: the path of the Python packages in it."""
    found = distributions(path=[str(root / site)])
    held = {str(canonicalize_name(each.name)): each for each in found}
    graph = dependency_graph()
    graph["musterd-simulator"] = {"musterd"}
    graph["muster"] = {"musterd", "musterd-simulator"}
    package = {"type": "application", "bom-ref": "muster", "name": "muster", "version": version}
    bill = {
        "bomFormat": "CycloneDX",
        "specVersion": "1.6",
        "version": 1,
        "metadata": {"component": package},
        "components": [_component(name, held[name], site=site) for name in sorted(held)],
        "dependencies": [{"ref": name, "dependsOn": sorted(graph[name])} for name in sorted(graph)],
    }
    return json.dumps(bill, indent=2) + "\n"


def _component(name: str, package: Distribution, *, site: str) -> dict[str, object]:
    bills = sorted(str(file) for file in package.files or () if file.parent.name == "sboms")
    return {
        "type": "library",
        "bom-ref": name,
        "name": name,
        "version": package.version,
        "purl": f"pkg:pypi/{name}@{package.version}",
        "licenses": _licenses(package),
        "externalReferences": [{"type": "bom", "url": f"file:///{site}/{each}"} for each in bills],
    }


def _licenses(package: Distribution) -> list[dict[str, object]]:
    """Older packages have no SPDX expression, but classifiers or a free text."""
    if expressions := package.metadata.get_all("License-Expression"):
        return [{"expression": expressions[0]}]
    classifiers = package.metadata.get_all("Classifier") or []
    names = [each.rpartition(" :: ")[2] for each in classifiers if each.startswith("License ::")]
    texts = [text.partition("\n")[0] for text in package.metadata.get_all("License") or []]
    return [{"license": {"name": name}} for name in names or texts]
