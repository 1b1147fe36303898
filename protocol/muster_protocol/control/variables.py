"""The control method that summarizes the results of variables. See `methods`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from muster_protocol.control.bases import VIEW_FILTER, Method, Params, Result


class VariablesParams(Params, frozen=True, kw_only=True):
    """`name`: only this program; "" for all variables, each with only its best value."""

    name: str = ""


class ResultsPoint(Result, frozen=True, kw_only=True):
    """The mean of `count` consecutive results. `wall`: when the last of them came."""

    wall: float
    count: int
    mean: float


class ValueRow(Result, frozen=True, kw_only=True):
    """One value. `label`: its text, shortened; "(hidden)" without the role `use`. `results`: their
    number, of which faded ones count less. `share`: their fraction of all results."""

    label: str
    results: float
    share: float
    mean: float


class VariableRow(Result, frozen=True, kw_only=True):
    """One variable. `instance`: "" if it has only one. `trials`: how many were begun. `points`: all
    results, in the order of time. `values`: the best ones, the best first."""

    name: str
    instance: str = ""
    is_pinned: bool
    minimize: bool
    trials: int
    points: list[ResultsPoint]
    values: list[ValueRow]


class VariablesResult(Result, frozen=True, kw_only=True):
    """The variables without keys, by name."""

    schema: str = "muster.variables/1"
    variables: list[VariableRow]


VARIABLE_METHODS: Final[Mapping[str, Method]] = {
    "variables.list": Method(
        "read",
        VIEW_FILTER,
        VariablesParams,
        VariablesResult,
        "List the variables, with their results over time and their best values.",
        typed="variables",
    ),
}
