"""The frame of each command: exit codes, input values, context, and description."""

from __future__ import annotations

import enum
import json
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, BinaryIO

import msgspec

from muster.control.cli.parser import Parser, take_warnings
from muster_protocol.base.wire.framing import TOO_DEEP, check_depth
from muster_protocol.control.connection import Code
from muster_protocol.errors import ConfigError, IdentityError, OutcomeUnknown, UsageError
from muster_protocol.limits import VALUE_BYTES_MAX

if TYPE_CHECKING:
    import argparse

    from muster.client.blocking import Client
    from muster.client.target import Target
    from muster.control.cli.render import Block, Terminal
    from muster.control.cli.requests import Requests
    from muster_protocol.access.rights import Rights


# --- exit -----------------------------------------------------------------------------------------
# The exit codes. Scripts rely on them: see docs/reference/exit-codes.md.


class Exit(enum.IntEnum):
    """The exit codes of `muster`, for scripts."""

    OK = 0
    FAILED = 1
    USAGE = 2
    UNREACHABLE = 3
    NOT_QUORATE = 4
    NOT_FOUND = 5
    PERMISSION = 6
    TIMED_OUT = 7
    CONFLICT = 8
    UNKNOWN = 9
    DEGRADED = 10
    INTERRUPTED = 130
    """128 + SIGINT, as shells have it."""
    BROKEN_PIPE = 141
    """128 + SIGPIPE: the reader of our output has stopped reading."""


_BY_CODE: dict[Code, Exit] = {
    Code.FAILED: Exit.FAILED,
    Code.USAGE: Exit.USAGE,
    Code.NOT_QUORATE: Exit.NOT_QUORATE,
    Code.NOT_FOUND: Exit.NOT_FOUND,
    Code.PERMISSION: Exit.PERMISSION,
    Code.TIMED_OUT: Exit.TIMED_OUT,
    Code.CONFLICT: Exit.CONFLICT,
    Code.UNKNOWN_OUTCOME: Exit.UNKNOWN,
    Code.UNSUPPORTED: Exit.FAILED,
}


def exit_of(error: BaseException) -> Exit:
    """The exit code for the error that ended a command."""
    from muster.client.errors import RequestError, SocketForbidden, Unreachable

    if isinstance(error, RequestError):
        return _BY_CODE[error.code]
    if isinstance(error, IdentityError) and isinstance(error.__cause__, PermissionError):
        return Exit.PERMISSION  # this user may not read the secret file
    by_class: tuple[tuple[type[BaseException], Exit], ...] = (
        (SocketForbidden, Exit.PERMISSION),
        (Unreachable, Exit.UNREACHABLE),
        (UsageError, Exit.USAGE),
        (ConfigError, Exit.USAGE),
        (OutcomeUnknown, Exit.UNKNOWN),
        (PermissionError, Exit.PERMISSION),
    )
    return next((code for kind, code in by_class if isinstance(error, kind)), Exit.FAILED)


def hint_of(error: BaseException) -> str:
    """The next step after the error that ended a command; "" if it has none."""
    if hint := getattr(error, "hint", ""):
        return hint
    from muster.control.cli.failures import FailureKind, failure_kinds

    return "muster ps" if FailureKind.UNKNOWN_NAME in failure_kinds(str(error)) else ""


# --- values ---------------------------------------------------------------------------------------
# Values from the command line, a file or standard input: bytes, never interpreted.


def read_value(args: argparse.Namespace, context: Context) -> bytes:
    """The value from `args.value`, or from the file `args.file`. `-` is standard input for both.

    Errors: UsageError if both or neither are given, or if the value is too large or cannot be read.
    """
    if (args.value is None) == (args.file is None):
        raise UsageError(
            "give the value once: as an argument, with --file, or - for standard input"
        )
    if "-" in (args.value, args.file):
        return _bounded(context.stdin, "standard input")
    if args.file is None:
        data = os.fsencode(args.value)
        if len(data) > VALUE_BYTES_MAX:
            raise _too_large("the value")
        return data
    try:
        with open(args.file, "rb") as handle:
            return _bounded(handle, args.file)
    except OSError as error:
        raise UsageError(f"{args.file}: {error.strerror}") from error


def parse_json(name: str, text: str) -> Any:
    """The value of the parameter `name`. Errors: ValueError if it is not JSON; UsageError if it is
    nested too deeply."""
    try:
        value = json.loads(text.removeprefix("\ufeff"))  # $(cat FILE) keeps a BOM
    except RecursionError as error:
        raise UsageError(f"{name} is {TOO_DEEP}") from error
    check_depth(value, name)
    return value


def typed(name: str, text: str) -> Any:
    """A value as JSON if it is that, such as `3`, `true` or `["a"]`. Otherwise the text. Errors:
    UsageError if it is nested too deeply."""
    try:
        return parse_json(name, text)
    except ValueError:
        return text


def key_text(text: str) -> str:
    """A key as it was typed. Errors: UsageError if that is not UTF-8."""
    try:
        text.encode()
    except UnicodeEncodeError as error:
        raise UsageError("a key must be UTF-8 text") from error
    return text


def _bounded(source: BinaryIO, name: str) -> bytes:
    data = source.read(VALUE_BYTES_MAX + 1)
    if len(data) > VALUE_BYTES_MAX:
        raise _too_large(name)
    return data


def _too_large(name: str) -> UsageError:
    return UsageError(f"{name} is too large: a value has at most {VALUE_BYTES_MAX} bytes")


# --- context --------------------------------------------------------------------------------------

View = Callable[[Any], "Sequence[Block]"]
"""Turns a result into readable text: see `render`."""


class Context:
    """One run of `muster`."""

    def __init__(
        self,
        *,
        terminal: Terminal,
        as_json: bool,
        socket: str | None,
        timeout_s: float | None,
        complete_parser: Callable[[], Parser],
        environ: Mapping[str, str] | None = None,
        stdin: BinaryIO | None = None,
    ) -> None:
        self.terminal = terminal
        self.as_json = as_json
        self.complete_parser = complete_parser
        """Builds the grammar of all commands."""
        self.environ = os.environ if environ is None else environ
        self.socket = socket
        """The daemon's control socket, or addresses; None for the default. A command may set it, if
        it finds another one in the configuration."""
        self.token: str | None = None
        """Replaces the token of the environment, and that of `muster login`."""
        self.may_use_test_cluster = True
        """False for a command that is about this host, which a test cluster must not stand for."""
        self.names_test_cluster = True
        """Whether a note says that the command has found a test cluster."""
        self.found_socket = ""
        """The socket of the test cluster, once `target` has fallen back to one."""
        self._timeout_s = timeout_s
        self._stdin = stdin
        self._target: Target | None = None
        self._client: Client | None = None

    def take(self, args: argparse.Namespace) -> None:
        """Set the common options again, after a command has found more of them."""
        self.as_json = args.json
        self.socket = args.socket
        self._timeout_s = args.timeout
        self.warn_of_repeats(args)

    def use(self, addresses: str, *, token: str = "") -> None:
        """Send all further requests to these remote hosts."""
        self.close()
        self.socket = addresses
        self.token = token
        self._target = self._client = None

    def warn_of_repeats(self, args: argparse.Namespace, where: str = "") -> None:
        """Warn of each option that got two values. `where`: the beginning of each line."""
        for warning in take_warnings(args):
            self.terminal.note(where + warning)

    @property
    def client(self) -> Client:
        """The client of the daemon. It connects at the first request."""
        if self._client is None:
            from muster.client.blocking import Client
            from muster.client.calls import TIMEOUT_S

            self._client = Client(
                self.target, timeout_s=self._timeout_s or TIMEOUT_S, name="muster"
            )
        return self._client

    @property
    def requests(self) -> Requests:
        """The requests for which `client` has no suitable method."""
        from muster.client.calls import TIMEOUT_S
        from muster.control.cli.requests import Requests

        return Requests(self.client, self._timeout_s or TIMEOUT_S)

    @property
    def target(self) -> Target:
        """The daemon or the remote hosts that `client` asks, and its token."""
        if self._target is None:
            from muster.client.settings import target_of

            self._target = target_of(self.socket, self.environ, token=self.token)
            if not (self.socket or self._target.is_remote or os.path.exists(self._target.path)):
                self.found_socket = self._test_cluster_socket()
                self._target.path = self.found_socket or self._target.path
        return self._target

    def _test_cluster_socket(self) -> str:
        """The socket of the user's only `muster dev`, if nothing names another cluster; else ""."""
        from muster.base import dev_clusters

        found = dev_clusters.running_clusters(self.environ) if self.may_use_test_cluster else []
        if len(found) != 1 or dev_clusters.has_other_source(self.environ):
            return ""
        if self.names_test_cluster:
            self.terminal.note(f"using your test cluster in {found[0]}")
        return dev_clusters.socket_of(found[0])

    @property
    def address(self) -> str:
        """The addresses of the remote cluster in use; "" for a daemon on this host."""
        from muster.client.settings import login_of

        login = login_of(self.socket, self.environ)
        return login.address if login is not None else ""

    @property
    def names_socket(self) -> bool:
        """Whether the user named a daemon. Otherwise the command asks this host's default one."""
        return bool(self.socket or self.environ.get("MUSTER_SOCKET") or self.address)

    def require(self, method: str, name: str = "") -> None:
        """Check the right of a command's main request. Otherwise the daemon would refuse a request
        that only prepares it, and name a lesser right. `name`: of the program, if the right is one
        for names. Errors: Forbidden."""
        from muster.client.errors import Forbidden
        from muster_protocol.access.rights import EVERYTHING, refusal
        from muster_protocol.control.methods import METHODS

        role = METHODS[method].right.role
        assert role is not None
        who, rights = self._caller()
        if not (rights.covers(role, name) if name else rights.has_everywhere(role)):
            refused = refusal(who, rights, role, name or EVERYTHING)
            raise Forbidden(str(refused), details=refused.details)

    def within_grants(self) -> str:
        """The words to add to "there is none" if the caller does not see all names; else ""."""
        _, rights = self._caller()
        return "" if rights.has_everywhere("view") else " within your grants"

    def _caller(self) -> tuple[str, Rights]:
        from muster.client.errors import Unsupported
        from muster_protocol.access.rights import ADMIN, rights_of

        try:
            caller = self.client.admin.whoami()
        except Unsupported:  # an earlier release has no roles
            return "", ADMIN
        who = caller.name if caller.kind == "user" else f"{caller.kind} {caller.name}"
        return who, rights_of(caller.grants)

    def show(self, result: Any, view: View) -> None:
        """Show a result: as JSON, which is UTF-8 in every locale, or as its view."""
        if self.as_json:
            from muster.control.cli.render import to_json

            self.terminal.write_bytes(to_json(result).encode())
        else:
            self.terminal.draw(view(result))

    def show_item(self, item: Any, view: View) -> None:
        """Show one of many results: as a line of JSON, or as its view."""
        if self.as_json:
            from muster.control.cli.render import to_json

            self.terminal.write_bytes(to_json(item, one_line=True).encode())
        else:
            self.terminal.draw(view(item))

    @property
    def stdin(self) -> BinaryIO:
        """Standard input as bytes."""
        return self._stdin if self._stdin is not None else sys.stdin.buffer

    @property
    def may_prompt(self) -> bool:
        """Whether the command may ask a question: only if its input is a terminal."""
        return self.stdin.isatty()

    def is_confirmed(self, question: str) -> bool:
        """Ask the user the question. Returns whether the reply is yes. Otherwise a note says that
        nothing has changed. Errors: UsageError if the input is not a terminal."""
        if not self.may_prompt:
            reason = "There is no terminal to answer, so nothing changed"
            raise UsageError(f"{question} {reason}: confirm this with --yes")
        self.terminal.ask(f"{question} [y/N] ")
        if self.stdin.readline(100).strip().lower() in (b"y", b"yes"):
            return True
        self.terminal.note("nothing changed")
        return False

    def close(self) -> None:
        """Close the connection to the daemon, if there is one."""
        if self._client is not None:
            self._client.close()


# --- command --------------------------------------------------------------------------------------
# The description of a command of `muster`, which the command's module provides.


def no_arguments(parser: Parser) -> None:
    """For a command without arguments."""


class Command(msgspec.Struct, frozen=True):
    """A command of `muster`: a constant such as `SAFE_TO_STOP`, in the module that `COMMANDS` in
    `catalog` names for `safe-to-stop`."""

    run: Callable[[argparse.Namespace, Context], int]
    """Carries the command out, and returns its exit code."""
    examples: str
    """Lines for a shell, which `--help` and the manual show."""
    arguments: Callable[[Parser], None] = no_arguments
    """Declares the arguments. It may set the parser's `epilog`, for text after the options."""
    asks_daemon: bool = True
    """False: the command has no use for the options `--socket` and `--timeout`."""
    exit_of: Callable[[BaseException], int] = exit_of
    """The exit code for an error."""
