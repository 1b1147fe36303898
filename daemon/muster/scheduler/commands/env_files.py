r"""Files of environment variables, for `--env-file`.

    # a comment
    export MODE=fast            # `export` and this comment are dropped
    GREETING="two\nlines"       # with the escapes \n \r \t \" \\ \$
    PATTERN='${as} \written'
    TOKEN                       # from the environment of this command

A value in quotes may span lines. Nothing is interpolated. Compose would replace `${NAME}`, and
Docker would not, so that is refused outside single quotes. No error shows a value: it may be a
password.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from muster.base.config.text_files import BadFile

END: Final = r"(?:[ \t]+\#[^\n]*|[ \t]*)(?:\n|\Z)"
BLANK: Final = re.compile(r"[ \t]*(?:\#[^\n]*)?(?:\n|\Z)")
NAME: Final = re.compile(r"[ \t]*(?:export[ \t]+)?([A-Za-z0-9_][A-Za-z0-9_.\[\]-]*)")
NO_VALUE: Final = re.compile(END)
EQUALS: Final = re.compile(r"[ \t]*=")
QUOTED: Final = re.compile(
    rf"""[ \t]*(?:'(?P<single>[^']*)'|"(?P<double>(?:\\.|[^"\\])*)"){END}""", re.DOTALL
)
PLAIN: Final = re.compile(r"""(?![ \t]*["'])(?P<plain>[^\n]*)\n?""")

ESCAPES: Final = {"n": "\n", "r": "\r", "t": "\t", '"': '"', "\\": "\\", "$": "$"}


def parse_env_file(text: str, path: str, environ: Mapping[str, str]) -> dict[str, str]:
    """The variables of the file at `path`, whose text is `text`. Errors: BadFile."""
    text = text.replace("\r\n", "\n")
    variables = {}
    at = 0
    while at < len(text):
        if blank := BLANK.match(text, at):
            at = blank.end()
            continue
        try:
            name, value, at = _assignment(text, at, environ)
        except ValueError as error:
            line = text.count("\n", 0, at) + 1
            raise BadFile(f"{path}:{line}", str(error)) from error
        variables[name] = value
    return variables


def _assignment(text: str, at: int, environ: Mapping[str, str]) -> tuple[str, str, int]:
    """The name and value that begin at `at`, and where they end. Errors: ValueError."""
    named = NAME.match(text, at)
    if named is not None and (end := NO_VALUE.match(text, named.end())):
        if named[1] not in environ:
            raise ValueError("this variable has no value, and is not set here: write NAME=VALUE")
        return named[1], environ[named[1]], end.end()
    if named is None or (equals := EQUALS.match(text, named.end())) is None:
        raise ValueError("expected NAME=VALUE, with letters, digits and _ in the name")
    name = named[1]
    written = QUOTED.match(text, equals.end()) or PLAIN.match(text, equals.end())
    if written is None:
        raise ValueError(f"the value of {name} must end with the quote that it begins with")
    return name, _value(name, written), written.end()


def _value(name: str, written: re.Match[str]) -> str:
    """Errors: ValueError."""
    kind = written.lastgroup
    assert kind is not None
    value = written[kind]
    if "\0" in value or "\r" in value:
        raise ValueError(f"the value of {name} has a zero byte or a carriage return")
    if kind == "single":
        return value
    if kind == "plain":
        value = re.split(r"[ \t]#", value)[0].strip(" \t")
    unescaped = re.sub(r"\\.", " ", value) if kind == "double" else value
    if "${" in unescaped:
        raise ValueError(
            f"muster does not replace ${{...}}: write the value of {name} out, or in single quotes"
        )
    if kind == "plain":
        return value
    return re.sub(r"\\(.)", lambda escape: ESCAPES.get(escape[1], escape[0]), value)
