"""import-linter does not see the modules that `importlib` loads by name."""

from importlib.util import find_spec
from pathlib import Path

import grimp
import pytest

from muster.base.config.schema import component_modules
from muster.control.cli.catalog import COMMANDS
from muster.control.cli.main import module_of


@pytest.mark.slow
def test_no_module_that_is_loaded_by_name_imports_its_loader():
    graph = grimp.build_graph(
        "muster",
        "muster_protocol",
        "muster_simulator",
        include_external_packages=True,
        cache_dir=None,
    )
    components = [module for _, module in component_modules()]
    discovery = "muster.membership.discovery"
    loads = {
        "muster.base.flight.memory": graph.find_descendants("muster_protocol"),
        "muster.control.cli.main": [module_of(word) for word in COMMANDS],
        f"{discovery}.configured": graph.find_children(f"{discovery}.sources"),
        "muster.node.builder": components,
        "muster.store.commands.recovery": ["muster.store.disaster_recovery"],
        "muster_simulator.commands.experiment": graph.find_children("muster_simulator.experiments"),
        "muster_simulator.replay.replaying": components,
        "muster": [],  # it also imports its names for type checkers, which import-linter sees
        "muster.agents.process.loading": [],  # the code of users
        "muster_simulator.experiments.plot": [],  # matplotlib
    }
    assert loads.keys() == {
        module
        for module in graph.find_modules_that_directly_import("importlib")
        if "import_module(" in Path(find_spec(module).origin).read_text()
    }
    edges = [(loader, module) for loader, modules in loads.items() for module in modules]
    for loader, module in edges:
        graph.add_import(importer=loader, imported=module)
    for loader, module in edges:
        assert graph.find_shortest_chain(importer=module, imported=loader) is None
