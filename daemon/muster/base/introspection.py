"""Reads users' annotations in the same way on every Python.

From 3.14 on, Python evaluates an annotation when somebody reads it. So it may name a type that is
defined later, or only under `TYPE_CHECKING`, and `inspect` then raises NameError. These functions
return a `ForwardRef` for such a name.
"""

from __future__ import annotations

import inspect
import sys
import typing
from collections.abc import Callable, Mapping
from typing import Any

if sys.version_info >= (3, 14):
    from annotationlib import Format


def parameters_of(function: Callable[..., Any]) -> Mapping[str, inspect.Parameter]:
    if sys.version_info >= (3, 14):
        return inspect.signature(function, annotation_format=Format.FORWARDREF).parameters
    return inspect.signature(function).parameters


def annotations_of(owner: Callable[..., Any]) -> dict[str, Any]:
    """Those of a function, or in the body of a class."""
    if sys.version_info >= (3, 14):
        return inspect.get_annotations(owner, format=Format.FORWARDREF)
    return inspect.get_annotations(owner)


def without_alias(annotation: Any) -> Any:
    """The type that `type Name = ...` stands for, with its arguments. Other types stay as they
    are. Errors: NameError."""
    alias = typing.get_origin(annotation) or annotation
    if type(alias).__name__ != "TypeAliasType":
        return annotation
    value = alias.__value__
    given = dict(zip(alias.__type_params__, typing.get_args(annotation), strict=False))
    if given and (used := getattr(value, "__parameters__", ())):
        value = value[tuple(given.get(each, Any) for each in used)]
    return without_alias(value)
