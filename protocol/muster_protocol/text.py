"""The text of files and of standard input, as users save it: UTF-8, perhaps behind a byte order
mark. Other encodings are named and not guessed, because a wrong guess changes letters silently.

Also the rules for users' text in keys, and in the TOML files that muster writes."""

from __future__ import annotations

import codecs
import json
import re
from collections.abc import Sequence
from typing import Final

from muster_protocol.errors import UsageError

_MARKS: Final = (
    # UTF-32 comes first, because its mark begins with that of UTF-16.
    (codecs.BOM_UTF32_LE, "UTF-32"),
    (codecs.BOM_UTF32_BE, "UTF-32"),
    (codecs.BOM_UTF16_LE, "UTF-16"),
    (codecs.BOM_UTF16_BE, "UTF-16"),
)
SAVE: Final = "save it as UTF-8"


class NotUtf8(UsageError):
    """A text has another encoding. The message quotes no letter of it. `line`: where this shows."""

    def __init__(self, line: int, what: str) -> None:
        super().__init__(what)
        self.line = line


def decode_text(data: bytes, *, errors: str = "strict") -> str:
    """The text, without its byte order mark. `errors`: as in `bytes.decode`, for single letters.
    Errors: NotUtf8."""
    for mark, name in _MARKS:
        if data.startswith(mark):
            raise NotUtf8(1, f"this is {name} text: {SAVE}")
    if b"\0" in data[:2]:  # UTF-16 without a mark: an ASCII letter has one zero byte there
        raise NotUtf8(1, f"this is UTF-16 text, or no text: {SAVE}")
    try:
        return data.decode("utf-8-sig", errors)
    except UnicodeDecodeError as error:
        before = error.object[: error.start]
        wrong = error.object[error.start]
        line = before.count(b"\n") + 1
        column = len(before.rpartition(b"\n")[2].decode()) + 1
        what = f"not UTF-8 text: byte 0x{wrong:02x} in column {column}"
        raise NotUtf8(line, f"{what} is of another encoding, such as Latin-1; {SAVE}") from error


def is_printable(text: str) -> bool:
    """Whether all is printable or a joiner: Persian words and many emoji have them."""
    return text.isprintable() or re.sub("[\u200c\u200d]", "", text).isprintable()


def toml_value(value: str | float | Sequence[str | float]) -> str:
    """A value as one line of TOML. JSON has the same escapes, but allows a raw DEL."""
    return _escaped(json.dumps(value, ensure_ascii=False))


def toml_key(name: str) -> str:
    """A key of TOML, in quotes if it needs them."""
    return name if re.fullmatch(r"[A-Za-z0-9_-]+", name) else toml_value(name)


def toml_comment(text: str) -> str:
    """A text as a comment of one line."""
    return _escaped(text if text.startswith("#") else f"# {text}")


def _escaped(text: str) -> str:
    """Escape what TOML forbids, and what an editor may show as the end of a line."""
    unsafe = r"[\x00-\x08\x0a-\x1f\x7f-\x9f\u2028\u2029]"
    return re.sub(unsafe, lambda match: f"\\u{ord(match[0]):04x}", text)
