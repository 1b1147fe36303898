"""The output of all commands: to a terminal, as JSON, and times, sizes and ids as readable text.

Each command has its view beside it. A view takes a result and returns lines and tables
(`terminal.Block`). `Terminal` writes them, and cleans text that came from other machines. A verdict
comes first, times are shown as ages, and a stale answer is marked as stale.
"""

from __future__ import annotations

import binascii
import codecs
import contextlib
import io
import json
import os
import re
import stat
import sys
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, TextIO

import msgspec

from muster_protocol.errors import MusterError
from muster_protocol.units import short_duration

if TYPE_CHECKING:
    from muster_protocol.control.methods import DoneResult


# --- terminal -------------------------------------------------------------------------------------
# Writes a command's output, to a terminal or elsewhere.
#
# Names, reasons and values come from other machines, and may contain characters that a terminal
# obeys. `Terminal` replaces them in all readable text, so that no view can forget it.
# Colour only repeats what the text says.

ANSI = {"good": "32", "warn": "33", "bad": "31", "dim": "2", "bold": "1"}
RICH = {"good": "green", "warn": "yellow", "bad": "red", "dim": "dim", "bold": "bold"}
REPLACEMENT = "\ufffd"

_OBEYED = re.compile(
    "[\x00-\x1f\x7f-\x9f"  # control characters
    "\u061c\u200e\u200f\u202a-\u202e\u2066-\u2069"  # they change the direction of writing
    "\u2028\u2029\ud800-\udfff]"  # ends of lines, and halves of characters
)

RICH_ROWS_MAX = 500
"""Longer tables have plain columns on a terminal, too. The table library takes 0.7 ms for a row."""


class Styled(str):
    """Text with a style: a key of `ANSI`."""

    __slots__ = ("style",)
    style: str

    def __new__(cls, text: str, style: str) -> Styled:
        styled = super().__new__(cls, text)
        styled.style = style
        return styled


class Table:
    """Rows under headings; `right` names the columns that hold numbers."""

    def __init__(
        self, headings: Sequence[str], rows: Sequence[Sequence[str]], right: Sequence[str] = ()
    ) -> None:
        self.headings = headings
        self.rows = rows
        self.right = right


Block = str | Table
"""A part of a view: a line, or a table."""


def clean(text: str) -> str:
    """`text` with a replacement for each character that a terminal obeys instead of showing it.
    They are not removed, so that users see that something was there. Other invisible characters
    stay: words of Persian and many emoji need joiners, and French has no-break spaces."""
    return text if text.isprintable() else _OBEYED.sub(REPLACEMENT, text)


def lines_of(data: bytes) -> list[str]:
    """The lines that a program has written, for a terminal."""
    text = data.decode(errors="replace").removesuffix("\n")
    return [line.expandtabs(8) for line in text.split("\n")]


class Terminal:
    """Standard output and error of one command."""

    def __init__(self, *, stdout: TextIO, stderr: TextIO, environ: Mapping[str, str]) -> None:
        self._stdout = stdout
        self._stderr = stderr
        self._notes = stderr
        self.is_terminal = stdout.isatty()
        self.width_fixed = environ.get("COLUMNS", "")
        dumb = environ.get("NO_COLOR", "") != "" or environ.get("TERM") == "dumb"
        self._colour = self.is_terminal and not dumb
        self._colour_errors = stderr.isatty() and not dumb

    def draw(self, blocks: Sequence[Block]) -> None:
        """Show lines and tables."""
        for block in blocks:
            if not isinstance(block, Table):
                self._stdout.write(f"{self._painted(block)}\n")
            elif self.is_terminal and len(block.rows) <= RICH_ROWS_MAX:
                self._draw_rich(block)
            else:
                self._draw_plain(block)
        self._stdout.flush()

    def draw_lines(self, lines: Sequence[str]) -> None:
        """The same for many lines, in one write."""
        shown = map(self._painted if self._colour else clean, lines)
        self.write_data("\n".join([*shown, ""]))

    def redraw(self, blocks: Sequence[Block]) -> None:
        """Clear the terminal, and show lines and tables."""
        if self.is_terminal:
            self._stdout.write("\x1b[H\x1b[2J")
        self.draw(blocks)

    def write_data(self, text: str) -> None:
        """Write text for programs. It is not cleaned, because JSON escapes control characters."""
        self._stdout.write(text)
        self._stdout.flush()

    @contextlib.contextmanager
    def spooling(self) -> Iterator[None]:
        """In this block, output does not wait for its reader. Its end does."""
        stdout = self._stdout
        try:
            mode = os.fstat(stdout.fileno()).st_mode
        except OSError:  # it is no file
            mode = 0
        if not (mode and (stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode) or self.is_terminal)):
            yield
            return
        from muster.control.cli.spool import Spool

        stdout.flush()
        spool = Spool(stdout.fileno())
        self._stdout = io.TextIOWrapper(io.BufferedWriter(spool), stdout.encoding, stdout.errors)
        with contextlib.suppress(OSError):  # it is no file
            if os.path.sameopenfile(stdout.fileno(), self._stderr.fileno()):
                self._notes = self._stdout  # or a note would cut a line
        try:
            yield
            spool.drain()
        except MusterError:
            spool.drain()
            raise
        finally:
            spool.close()
            self._stdout = stdout
            self._notes = self._stderr

    def write_json_lines(self, items: Sequence[msgspec.Struct]) -> None:
        """Write many plain results at once, one in each line."""
        text = msgspec.json.Encoder().encode_lines(items).decode()
        is_plain = text.isascii() and "\x7f" not in text
        self.write_bytes((text if is_plain else text.translate(_ESCAPED)).encode())

    def write_names(self, names: Iterable[str]) -> None:
        """Write one name a line. Scripts use them, so only a terminal gets them cleaned."""
        shown = map(clean, names) if self.is_terminal else names
        self.write_data("".join(f"{name}\n" for name in shown))

    def write_bytes(self, data: bytes) -> None:
        """Write a value unchanged."""
        self._stdout.flush()
        self._stdout.buffer.write(data)
        self._stdout.buffer.flush()

    def write_errors(self, data: bytes) -> None:
        """Write what a program has written to its standard error: to a terminal without control
        characters."""
        self._stderr.flush()
        if self._stderr.isatty():
            self._stderr.write("".join(f"{clean(line)}\n" for line in lines_of(data)))
        else:
            self._stderr.buffer.write(data)
        self._stderr.flush()

    def note(self, text: str) -> None:
        """Write a note for the user to standard error."""
        self._notes.write(f"muster: {clean(text)}\n")
        self._notes.flush()

    def progress(self, text: str) -> None:
        """Show a line that the next call replaces; "" removes it. Only on a terminal."""
        if not self.is_terminal:
            return
        columns = os.get_terminal_size(self._stderr.fileno())[0] if self._stderr.isatty() else 0
        if 1 < columns <= len(text):  # only the last part of a wrapped line would be replaced
            text = f"{text[: columns - 2]}…"
        self._stderr.write(f"\r\x1b[2K{clean(text)}")
        self._stderr.flush()

    def ask(self, question: str) -> None:
        """Print a question. The caller reads the reply."""
        self._stderr.write(clean(question))
        self._stderr.flush()

    def error(self, message: str, hint: str = "") -> None:
        """Print an error, each of its lines with a prefix, and advice."""
        for line in message.splitlines() or ["failed"]:
            head = "\x1b[31mmuster:\x1b[0m" if self._colour_errors else "muster:"
            self._stderr.write(f"{head} {clean(line)}\n")
        if hint:
            self._stderr.write(f"  hint: {clean(hint)}\n")
        self._stderr.flush()

    def _painted(self, text: str) -> str:
        style = text.style if isinstance(text, Styled) else ""
        shown = clean(text)
        return f"\x1b[{ANSI[style]}m{shown}\x1b[0m" if style and self._colour else shown

    def _draw_plain(self, table: Table) -> None:
        """Write aligned columns, two spaces apart, for pipes and `awk`."""
        rows = [[clean(cell) for cell in row] for row in [table.headings, *table.rows]]
        widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
        for row in rows:
            cells = [
                cell.rjust(width) if heading in table.right else cell.ljust(width)
                for cell, width, heading in zip(row, widths, table.headings, strict=True)
            ]
            self._stdout.write("  ".join(cells).rstrip() + "\n")

    def _draw_rich(self, table: Table) -> None:
        """Write columns that become narrower on a narrow terminal. rich takes 50 ms to load, so it
        is loaded only for this."""
        import shutil

        import rich.console
        import rich.table
        import rich.text

        rich_table = rich.table.Table(box=None, pad_edge=False, header_style="bold")
        for heading in table.headings:
            rich_table.add_column(heading, justify="right" if heading in table.right else "left")
        for row in table.rows:
            rich_table.add_row(*(_rich_text(rich.text.Text, cell) for cell in row))
        width = int(self.width_fixed) if self.width_fixed.isdecimal() else None
        if width == 0:  # the terminal does not know its width; rich would show nothing
            width = shutil.get_terminal_size().columns
        console = rich.console.Console(
            file=self._stdout,
            force_terminal=self._colour,
            no_color=not self._colour,
            highlight=False,
            width=width,
        )
        console.print(rich_table)


def _rich_text(kind: Any, cell: str) -> Any:
    """The cell as rich's `Text`. In a `str`, rich would read `[...]` as markup."""
    return kind(clean(cell), style=RICH[cell.style] if isinstance(cell, Styled) else "")


def standard_terminal(environ: Mapping[str, str]) -> Terminal:
    """The terminal of this process. It replaces characters that the locale cannot write."""
    for stream in (sys.stdout, sys.stderr):
        if hasattr(stream, "reconfigure"):
            stream.reconfigure(errors="replace")
    return Terminal(stdout=sys.stdout, stderr=sys.stderr, environ=environ)


# --- jsonout --------------------------------------------------------------------------------------
# Results as JSON: exactly the fields of the result, in the result's order.
#
# Only bytes are translated, because JSON has no bytes. A field `value` keeps its name if it holds
# UTF-8. Otherwise it becomes `value_base64`. The same applies to a file name that is not UTF-8,
# which Python represents as text with surrogates.

_ESCAPED = {code: f"\\u{code:04x}" for code in range(0x7F, 0xA0)}
"""The escapes of DEL and the C1 control characters. The JSON encoder escapes only the C0 control
characters, but terminals obey some of these, too. They occur only in strings, so the escapes are
valid JSON."""


def to_json(result: Any, *, one_line: bool = False) -> str:
    """`result` (a struct or plain values), with a line feed at the end."""
    try:
        plain = msgspec.to_builtins(result, builtin_types=(bytes,), str_keys=True)
    except TypeError:  # MessagePack has other keys, and extension types
        plain = msgspec.to_builtins(result, builtin_types=(bytes,), enc_hook=lambda ext: ext.data)
        plain = _with_text_keys(plain)
    encoded = msgspec.json.encode(_without_bytes(plain))
    if not one_line:
        encoded = msgspec.json.format(encoded, indent=2)
    return encoded.decode().translate(_ESCAPED) + "\n"


def value_text(value: Any) -> str:
    """A value of an agent or a job, as one line of JSON for people."""
    return json.dumps(_with_text_keys(value), default=str)


def _with_text_keys(value: Any) -> Any:
    """The keys of an agent's dicts may be more than JSON allows, such as tuples."""
    if isinstance(value, dict):
        return {_key_text(key): _with_text_keys(item) for key, item in value.items()}
    return [*map(_with_text_keys, value)] if isinstance(value, list | tuple) else value


def _key_text(key: Any) -> str:
    plain = key if isinstance(key, str) else msgspec.to_builtins(key)
    return plain if isinstance(plain, str) else msgspec.json.encode(plain).decode()


def _without_bytes(value: Any) -> Any:
    value = _encodable(value)
    if isinstance(value, dict):
        return dict(_field(name, field) for name, field in value.items())
    if isinstance(value, list | tuple):
        return [_without_bytes(item) for item in value]
    if isinstance(value, bytes):
        text = _text(value)
        return _base64(value) if text is None else text
    return value


def _field(name: str, value: Any) -> tuple[str, Any]:
    value = _encodable(value)
    if not isinstance(value, bytes):
        return name, _without_bytes(value)
    text = _text(value)
    if text is not None:
        return name, text
    return f"{name}_base64", _base64(value)


def _encodable(value: Any) -> Any:
    if isinstance(value, str) and not value.isascii():
        try:
            value.encode()
        except UnicodeEncodeError:
            return os.fsencode(value)
    return value


def _text(data: bytes) -> str | None:
    try:
        return data.decode()
    except UnicodeDecodeError:
        return None


def _base64(data: bytes) -> str:
    return binascii.b2a_base64(data, newline=False).decode()


# --- render ---------------------------------------------------------------------------------------

ID_SHOWN = 8
"""Characters of an id. These 32 bits are enough to tell the members of a cluster apart."""


VALUE_SHOWN = 40
"""Characters of a value in a listing, so that it fits on a line with its key."""

BAR_WIDTH = 20

_STATES = {
    "alive": "good",
    "suspect": "warn",
    "stopped": "dim",
    "left": "dim",
    "failed": "bad",
    "running": "good",
    "backing-off": "warn",
    "parked": "bad",
}


def age(seconds: float | None) -> str:
    """`1.2 s ago`, or `never`."""
    return "never" if seconds is None else f"{short_duration(seconds)} ago"


def local_time(wall: float) -> str:
    """Local date and time, to the second."""
    try:
        return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(wall))
    except (ValueError, OverflowError, OSError):
        return "time unknown"


def bar(done: int, total: int) -> str:
    """A progress bar: `[#####---------------]  25 %`."""
    share = min(1.0, max(0.0, done / total))
    return f"[{'#' * int(share * BAR_WIDTH):-<{BAR_WIDTH}}] {int(share * 100):3} %"


def short(identity: str) -> str:
    """The short form of an id. Every command accepts it."""
    return identity[:ID_SHOWN] or "none"


def stale(age_s: float | None) -> str:
    """The label of a reply that did not go through the quorum."""
    if age_s is None:
        what = "this node has had no quorum since its start: the log may include unconfirmed writes"
        return Styled(f"STALE: {what}", "warn")
    return Styled(f"STALE: as of {age(age_s)}", "warn")


def state(word: str) -> str:
    """The state of a member or a component, in its colour."""
    return Styled(word, _STATES.get(word, ""))


def aligned(pairs: Sequence[tuple[str, str]]) -> list[Block]:
    """One line for each name and value, with the values in one column."""
    width = max(len(name) for name, _ in pairs)
    return [f"{name.ljust(width)}  {value}" for name, value in pairs]


def with_fix(what: str, fix: str) -> str:
    """A problem, with the command that helps if there is one."""
    return f"{what}  ->  {fix}" if fix else what


def done(result: DoneResult) -> list[Block]:
    """The message about a completed request."""
    return [result.message]


def again(repeated: bool) -> str:
    """A remark if an earlier attempt had already made this change."""
    return " (this change was already made; this is its original answer)" if repeated else ""


def preview(value: bytes) -> str:
    """The beginning of a value, if that is text. The cut may split its last character."""
    shown = value[: 4 * VALUE_SHOWN]
    try:
        text, _ = codecs.utf_8_decode(shown, "strict", len(shown) == len(value))
    except UnicodeDecodeError:
        return "(binary)"
    return beginning(text)


def beginning(text: str) -> str:
    """A text, or the beginning of a long one."""
    return text if len(text) <= VALUE_SHOWN else f"{text[: VALUE_SHOWN - 1]}…"
