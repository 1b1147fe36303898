"""Recognizes a Python file that cannot have an agent, without running it.

A host finds an agent by importing its file, which runs a script from top to bottom, on every host
and at every check. So the command refuses a file whose classes all come from places that are known
to have no agents. Any doubt counts for the file: a base class from a package of the user, a
decorator, a metaclass, or a class that a call makes.
"""

from __future__ import annotations

import ast
import builtins
import sys
from collections.abc import Collection, Iterator
from typing import Final

WITHOUT_AGENTS: Final = sys.stdlib_module_names | {
    *("attr", "attrs", "msgspec", "pydantic", "pydantic_settings", "typing_extensions"),
    *("click", "django", "fastapi", "flask", "sqlalchemy", "starlette", "torch", "tornado"),
}
"""The packages from which scripts usually take their base classes."""

MAKERS: Final = ("new_class", "make_dataclass", "__module__")
"""With these names, a file can make or adopt an agent without a class statement."""

BASES: Final = ("Agent", "Variable")
"""A file that imports muster may give these to a function that makes a class. In other files, they
belong to other packages, such as those for language models."""


def may_have_agent(tree: ast.Module, own_modules: Collection[str] = ()) -> bool:
    """Whether importing this module could define an agent. `own_modules`: the top-level names that
    are sent with it, whose functions may make one."""
    nodes = list(ast.walk(tree))
    imports = list(_imports(nodes))
    packages = {package for _, package in imports}
    makers = MAKERS + BASES if "muster" in packages else MAKERS
    if not packages.isdisjoint(own_modules) or any(_makes_class(node, makers) for node in nodes):
        return True
    unknown = {name for name, package in imports if package not in WITHOUT_AGENTS}
    unknown.update(filter(None, map(_bound_name, nodes)))
    classes = [node for node in nodes if isinstance(node, ast.ClassDef)]
    # A class of this file is known, because its own origins are checked, too.
    named = {*dir(builtins), *(name for name, _ in imports), *(each.name for each in classes)}
    origins = (origin for each in classes for origin in _origins(each))
    return any(
        not isinstance(origin, ast.Name)
        or not unknown.isdisjoint({origin.id, "*"})
        or named.isdisjoint({origin.id, "*"})
        for origin in origins
    )


def _imports(nodes: list[ast.AST]) -> Iterator[tuple[str, str]]:
    """Each imported name, with its top-level package. That is "" for a relative import."""
    for node in nodes:
        if isinstance(node, ast.Import):
            for each in node.names:
                package = each.name.partition(".")[0]
                yield each.asname or package, package
        elif isinstance(node, ast.ImportFrom):
            package = "" if node.level else (node.module or "").partition(".")[0]
            yield from ((each.asname or each.name, package) for each in node.names)


def _bound_name(node: ast.AST) -> str:
    """The name of a variable, parameter or function that this node defines; else ""."""
    match node:
        case ast.Name(name, ast.Store()) | ast.arg(name):
            return name
        case ast.FunctionDef(name=name):
            return name
    return ""


def _makes_class(node: ast.AST, makers: Collection[str]) -> bool:
    match node:
        case ast.Call(ast.Name("type"), [_, _, _]) | ast.Name("exec"):
            return True
        case ast.Name(name) | ast.Attribute(_, name):
            return name in makers
    return False


def _origins(node: ast.ClassDef) -> Iterator[ast.expr]:
    """The beginning of each base, metaclass and decorator, such as `http` in `http.server.X`."""
    metaclasses = [each.value for each in node.keywords if each.arg in ("metaclass", None)]
    for origin in (*node.bases, *metaclasses, *node.decorator_list):
        match origin:
            case ast.Subscript(inner):
                origin = inner
            case ast.Call(inner) if origin in node.decorator_list or _is_named_tuple(inner):
                origin = inner
        while isinstance(origin, ast.Attribute):
            origin = origin.value
        yield origin


def _is_named_tuple(function: ast.expr) -> bool:
    return ast.unparse(function).lower().endswith("namedtuple")
