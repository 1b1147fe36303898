"""Let bandits choose among four options while their hosts die, and compare with a ledger.

Each seed has a variable whose options succeed at 50, 60, 70 and 80 %, and which gets 1,000
requests. Every fourth seed also has one with a half-life, which gets 1,000 more, with the rates in
reverse order. The ledger is this test's own list of values and outcomes.
"""

import collections
import random
import statistics
from concurrent.futures import ThreadPoolExecutor

from hostkit import faults
from hostkit.cluster import each
from hostkit.waiting import until

RATES = {"a": 0.5, "b": 0.6, "c": 0.7, "d": 0.8}
REVERSED = dict(zip(RATES, reversed(RATES.values()), strict=True))
AGENT = """
import muster

class Prompt(muster.Variable):
    values = ["a", "b", "c", "d"]
    strategy = muster.Bandit(half_life={half_life})
"""


class Variable:
    def __init__(self, host, seed, half_life=None):
        self.is_fading = half_life is not None
        self.name = f"{'fading' if self.is_fading else 'steady'}{seed}"
        self.ledger = []
        """The id, the value and the outcome of each trial."""
        self._random = random.Random(seed)
        host.write(f"{host.shared}/{self.name}.py", AGENT.format(half_life=half_life))
        host.run(f"muster run {host.shared}/{self.name}.py")
        self.home = host.run(f"muster where {self.name}").split()[0]

    def send(self, host, rates):
        with host.client() as client:
            variable = client.variable(self.name)
            for _ in range(1_000):
                trial = variable.ask()
                outcome = self._random.random() < rates[trial.value]
                trial.tell(outcome)
                self.ledger.append((trial.id, trial.value, outcome))

    def judge(self, host):
        """Report every tenth result again with the opposite outcome, and compare the counts."""
        with host.client() as client:
            tell = client.variable(self.name).tell
            assert not any(tell(id_, not outcome) for id_, _, outcome in self.ledger[::10])
            rows = client.agent(self.name).call("Tried")
            (shown,) = client.admin.variables(self.name).variables
        assert sum(point.count for point in shown.points) == len(self.ledger)
        if not self.is_fading:
            results = collections.Counter(value for _, value, _ in self.ledger)
            wins = collections.Counter(value for _, value, outcome in self.ledger if outcome)
            counted = {x["value"]: (x["results"], round(x["results"] * x["mean"])) for x in rows}
            assert counted == {value: (count, wins[value]) for value, count in results.items()}


def share(variables, option):
    """The median share of an option in the last 200 requests."""
    newest = ([value for _, value, _ in variable.ledger[-200:]] for variable in variables)
    return statistics.median(values.count(option) / 200 for values in newest)


def test_bandits_find_the_best_option_and_count_each_result_once(lab):
    # One seed in six stays below 95 %, so the median of a few would sometimes fail by chance.
    seeds, share_min = lab.size((5, 0.8), (20, 0.95))
    cluster = lab.namespaces()
    steady = [Variable(cluster[0], seed) for seed in range(seeds)]
    fading = [Variable(cluster[0], seed, half_life=200) for seed in range(0, seeds, 4)]

    for victim in cluster:  # it dies in the middle of the requests of the variables that it had
        if not (own := [variable for variable in steady + fading if variable.home == victim.name]):
            continue
        with ThreadPoolExecutor(len(own)) as pool:
            other = cluster.without(victim)[0]
            sending = [pool.submit(variable.send, other, RATES) for variable in own]
            until(lambda own=own: len(own[0].ledger) >= 450, "the requests hang", 600)
            with faults.POWER_CUT(victim):
                for future in sending:
                    future.result()
        cluster.await_healthy()
    assert share(steady, "d") >= share_min

    each(fading, lambda variable: variable.send(cluster[0], REVERSED))
    assert share(fading, "a") >= 0.5  # a fading bandit never stops exploring
    each(steady + fading, lambda variable: variable.judge(cluster[1]))
    lab.report(f"the best option: {share(steady, 'd'):.0%}; the new one: {share(fading, 'a'):.0%}")
