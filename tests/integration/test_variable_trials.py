"""Trials on three real nodes: from agents and clients, with rights, and on the status page."""

from __future__ import annotations

import asyncio
import json
import random

import pytest

import muster as library
from integration.conftest import fresh_network
from muster.node.commands.local_cluster import HTTP_PORT, LocalCluster, wait_for
from testkit.api_shop import new_token
from testkit.browser import chromium
from testkit.daemons import IN_TIME_S, muster, with_workers

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("variable-trials")]

KNOBS = """
import muster

class Knobs(muster.Variable):
    values = {
        "prompt": ["Answer briefly.", "<b>Think</b> step by step, and then answer. " * 20],
        "temperature": muster.Number(0.0, 1.0),
    }
    strategy = muster.Bandit()
"""

ASKER = """
import muster

class Asker(muster.Agent):
    @muster.action
    async def begin(self, name: str) -> str:
        return (await self.cluster.variable(name).ask()).id
"""

HEAT = """
import muster

class Heat(muster.Variable):
    values = muster.Number(0.0, 1.0)
"""


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    directory = tmp_path_factory.mktemp("trials")
    with LocalCluster(directory / "c", 3, has_api=True, network=fresh_network()) as cluster:
        first = with_workers(cluster)
        for name, code in (("knobs", KNOBS), ("asker", ASKER), ("heat", HEAT)):
            (directory / f"{name}.py").write_text(code)
            muster(first, "run", "--may", "use:knobs", str(directory / f"{name}.py"))
        first.wait_for_api()
        yield first


def test_the_trial_of_an_agent_counts_once_and_needs_the_right(node):
    with node.client() as client:
        trial_id = client.agent("asker").call("begin", name="knobs")
        told = ("call", "knobs", "Tell", f"id={trial_id}", "result=true")
        assert json.loads(muster(node, *told)) is True
        assert client.variable("knobs").tell(trial_id, 0.5) is False
        with pytest.raises(library.Refused, match=r"use.*heat"):
            client.agent("asker").call("begin", name="heat")


def test_a_token_for_one_variable_has_its_trials_and_its_value(node):
    token = new_token(node, "application", "use", "heat")
    with library.Client(str(node.socket), token=token) as client:
        heat = client.variable("heat")
        assert heat.value == 0.0
        client.agent("heat").call("Set", value=0.3)
        wait_for(lambda: heat.value == 0.3, IN_TIME_S, "the value does not follow")
        assert heat.ask().tell(2.5)
        assert heat.best() == 0.3
        for refused in (client.variable("knobs").ask, lambda: client.variable("knobs").value):
            with pytest.raises(library.Forbidden):
                refused()


def test_the_page_plots_the_results_of_many_callers_and_shows_values_only_to_users(node, tmp_path):
    async def requests():
        rng = random.Random(0)
        async with library.connect(str(node.socket)) as client:
            knobs = client.variable("knobs")
            for _ in range(4):
                trials = await asyncio.gather(*(knobs.ask() for _ in range(150)))
                rates = [0.8 if "Think" in each.value["prompt"] else 0.2 for each in trials]
                told = [t.tell(rng.random() < r) for t, r in zip(trials, rates, strict=True)]
                told += [trial.tell(False) for trial in trials[:20]]
                assert sum(await asyncio.gather(*told)) == 150
            assert "Think" in (await knobs.best())["prompt"]

    asyncio.run(requests())
    with chromium(tmp_path) as browser:
        browser.open(f"http://{node.host}:{HTTP_PORT}/")
        browser.wait_for("heat", "[aria-label=variables]")
        assert "asker" not in browser.text("[aria-label=variables]")
        assert "Think" not in browser.text()
        browser.click("knobs")
        browser.wait_for("needs the role use for knobs")
        assert browser.value("document.querySelectorAll('.chart svg').length") == 1
        assert "Think" not in browser.value("document.documentElement.outerHTML")

        token = new_token(node, "viewer", "use", "knobs")
        browser.open(node.api_url.replace("//", f"//me:{token}@") + "/", width=360)
        browser.wait_for("<b>Think</b>", "[aria-label=variables]")
        assert "heat" not in browser.text()
        browser.click("knobs")
        browser.wait_for("<b>Think</b>", "[aria-label=values]")
        assert browser.value("document.documentElement.scrollWidth") <= 360


def test_a_version_may_drop_the_pin_and_a_reset_ends_all_trials(node, tmp_path):
    file = tmp_path / "pinned.py"
    code = "import muster\n\nclass Pinned(muster.Variable):\n    values = {}\n"
    file.write_text(code.format(["a", "b"]))
    muster(node, "run", str(file))
    with node.client(IN_TIME_S) as client:

        def has_problem():
            return "pinned value" in str(client.call("programs.list", name="pinned"))

        client.agent("pinned").call("Set", value="b")
        file.write_text(code.format(["a", "c"]))
        muster(node, "run", "--replace", str(file))
        wait_for(has_problem, IN_TIME_S, "the released pin is no problem")
        assert client.agent("pinned").call("Set", value="c") == "c"
        wait_for(lambda: not has_problem(), IN_TIME_S, "the problem has stayed")
        trial = client.variable("pinned").ask()
        muster(node, "state", "reset", "pinned", "--yes")
        with pytest.raises(library.Refused, match="reset"):
            trial.tell(True)
        assert client.variable("pinned").ask().tell(True)
    muster(node, "rm", "pinned")
