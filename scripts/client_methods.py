"""Write the typed methods of the client that follow from something else:

* `typed/requests.py`, from the requests that have a description
(`muster_protocol.control.methods`); * `typed/blocking/`, the twin of all typed methods: the same
code without `async`.

Run by `make update-client`. A test compares the files with what this would write.
"""

from __future__ import annotations

import re
import subprocess
import sys
import textwrap
import typing
from pathlib import Path
from typing import Any, Final

import msgspec

from muster_protocol.control.bases import Method, Params
from muster_protocol.control.methods import METHODS

SOURCE: Final = Path(__file__).parents[1] / "daemon" / "muster" / "client" / "typed"
NOTICE: Final = "# Generated from {}: edit that, and run `make update-client`.\n"

# --- from requests --------------------------------------------------------------------------------

RENAMED: Final = {
    "agents": "components",
    "unpark_agent": "unpark_component",
    "call_agent": "call_component",
}
"""Promised name of a method -> the name that the reference shows. The method has both."""

HEAD: Final = '''"""A method for each request that has a description in `METHODS`."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Sequence
    from typing import Literal

    from muster.client.typed.transport import AsyncTransport
{imports}


class AsyncRequests:
    """The methods of `cluster.admin` that each send one request."""

    def __init__(self, client: AsyncTransport) -> None:
        self._client = client
{methods}'''


def requests() -> str:
    """The text of `typed/requests.py`."""
    rows = {name: row for name, row in METHODS.items() if row.does}
    imports: dict[str, set[str]] = {}
    for row in rows.values():
        imports.setdefault(row.result.__module__, set()).add(row.result.__name__)
    text = HEAD.format(
        imports="\n".join(
            f"    from {module} import {', '.join(sorted(imports[module]))}"
            for module in sorted(imports)
        ),
        methods="".join(_method(name, row) for name, row in rows.items()),
    )
    ruff = (sys.executable, "-m", "ruff", "format", "--stdin-filename", "requests.py", "-")
    done = subprocess.run(ruff, input=text, capture_output=True, text=True, check=True)
    return NOTICE.format("muster_protocol/control/methods.py") + done.stdout


def _method(name: str, row: Method) -> str:
    declared = ["self"]
    arguments = [f'"{name}"']
    for field, kind, default in _parameters(row.params):
        # Flags and further options need their names, so that a call can be read.
        if default and "*" not in declared and (len(declared) > 1 or kind == "bool"):
            declared.append("*")
        declared.append(f"{field}: {kind}{default}")
        arguments.append(f"{field}=list({field})" if "Sequence" in kind else f"{field}={field}")
    promised = row.typed or name.replace("-", "_")
    head = f"def {RENAMED.get(promised, promised)}({', '.join(declared)})"
    call = f"self._client.call({', '.join(arguments)})"
    result = row.result.__name__
    if row.kind in ("items", "feed"):
        head = f"{head} -> AsyncIterator[{result}]"
        body = f"return {call.replace('call', '_items', 1)}"
    else:
        head = f"async {head} -> {result}"
        body = f"return await {call}"
    does = textwrap.fill(f'"""{row.does}"""', 92).replace("\n", "\n        ")
    alias = f"\n    {promised} = {RENAMED[promised]}\n" if promised in RENAMED else ""
    return f"\n    {head}:\n        {does}\n        {body}\n{alias}"


def _parameters(params: type[Params]) -> list[tuple[str, str, str]]:
    """Name, type and default (` = 5`, or "") of each parameter. Those without a default first."""
    hints = typing.get_type_hints(params)
    parameters = list[tuple[str, str, str]]()
    for field in msgspec.structs.fields(params):
        kind = _type(hints[field.name])
        default = field.default
        if field.default_factory is not msgspec.NODEFAULT:
            default = ()  # of a list
        parameters.append(
            (field.name, kind, "" if default is msgspec.NODEFAULT else f" = {default!r}")
        )
    return sorted(parameters, key=lambda parameter: parameter[2] != "")


def _type(hint: Any) -> str:
    if typing.get_origin(hint) is list:
        return f"Sequence[{_type(typing.get_args(hint)[0])}]"
    if typing.get_origin(hint) is typing.Union:
        return " | ".join(map(_type, typing.get_args(hint))).replace("NoneType", "None")
    return hint.__name__ if isinstance(hint, type) else str(hint).replace("typing.", "")


# --- without `async` ------------------------------------------------------------------------------

RULES: Final = (
    (r"\basync (def|for|with)\b", r"\1"),
    (r"\bawait ", ""),
    (r"\baclosing\b", "closing"),
    (r"\basynccontextmanager\b", "contextmanager"),
    (r"\b(__)?a(iter|next)(__)?\b", r"\1\2\3"),
    (r"\b__a(enter|exit)__\b", r"__\1__"),
    (r"\bStopAsyncIteration\b", "StopIteration"),
    (r"\bAbstractAsyncContextManager\b", "AbstractContextManager"),
    (r"\bAsync([A-Z]\w*)", r"\1"),
    (r"\bmuster\.client\.typed\b", "muster.client.typed.blocking"),
)


def without_async(text: str) -> str:
    for pattern, blocking in RULES:
        text = re.sub(pattern, blocking, text)
    return text


def generated() -> dict[Path, str]:
    """Each generated file with its text."""
    files = {SOURCE / "requests.py": requests()}
    for source in sorted(SOURCE.glob("[a-z]*.py")):
        text = files.get(source) or source.read_text()
        text = _with_sorted_imports(without_async(text))
        files[SOURCE / "blocking" / source.name] = NOTICE.format(source.name) + text
    return files


def _with_sorted_imports(text: str) -> str:
    """`Iterator` has another place in the alphabet than `AsyncIterator`."""
    names = r"(?<=from collections\.abc import )\w.*"
    return re.sub(names, lambda found: ", ".join(sorted(found[0].split(", "))), text)


if __name__ == "__main__":
    for path, text in generated().items():
        path.write_text(text)
