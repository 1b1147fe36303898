"""No function has too many branches. ruff's limit does not count Boolean operators, conditional
expressions or comprehensions, so a function can pass it and still be hard to audit."""

import ast

import pytest

from testkit.releases import ROOT

COMPLEXITY_MAX = 25

BRANCHES = (
    ast.If, ast.IfExp, ast.For, ast.AsyncFor, ast.While, ast.ExceptHandler, ast.match_case,
    ast.Assert,
)  # fmt: skip


def branches(node):
    if isinstance(node, ast.BoolOp):
        return len(node.values) - 1
    if isinstance(node, ast.comprehension):
        return 1 + len(node.ifs)
    return int(isinstance(node, BRANCHES))


def complexity(function):
    return 1 + sum(map(branches, ast.walk(function)))


def test_operators_and_comprehensions_count():
    assert complexity(ast.parse("def f(a): return [x for x in a if x] if a and b or c else 0")) == 6


@pytest.mark.parametrize("folder", ["daemon", "protocol", "simulator"])
def test_no_function_is_too_complex(folder):
    found = {
        f"{path.relative_to(ROOT)}: {node.name}": complexity(node)
        for path in (ROOT / folder).rglob("*.py")
        for node in ast.walk(ast.parse(path.read_bytes()))
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    }
    assert {name: count for name, count in found.items() if count > COMPLEXITY_MAX} == {}
    assert found
