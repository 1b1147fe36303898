"""Local files in place of the artifacts of a program."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

from muster_protocol.errors import UsageError
from muster_protocol.programs.artifacts import variable_of


@contextlib.contextmanager
def use_artifacts(**paths: str | os.PathLike[str]) -> Iterator[None]:
    """Within this block, `muster.artifact` returns these local paths, in the whole process.

        >>> import muster
        >>> from muster.testing import use_artifacts
        >>>
        >>> with use_artifacts(model="/usr/share"):
        ...     print(muster.artifact("model"))
        /usr/share

    Errors: UsageError if a path does not exist.
    """
    with contextlib.ExitStack() as stack:
        for name, path in paths.items():
            if not Path(path).exists():
                raise UsageError(f"the artifact {name}: there is no file or directory {path}")
            variable = variable_of(name)
            if variable in os.environ:
                stack.callback(os.environ.update, {variable: os.environ[variable]})
            stack.callback(os.environ.pop, variable, None)
            os.environ[variable] = str(Path(path).absolute())
        yield
