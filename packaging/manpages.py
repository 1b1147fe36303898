"""The manual pages, from what they describe. deb.py puts them into the package.

muster(1) and the pages of section 8 come from the parsers of the programs and the tables of
docs/reference/exit-codes.md, muster.toml(5) from configs/example.toml. So there is no second text
that could become untrue.
"""

from __future__ import annotations

import argparse
import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from grammar import ROOT, Option, example_settings, options, usage, verbs
from muster import __version__
from muster.api.arguments import argument_parser as api_parser
from muster.control.cli.catalog import COMMANDS, EXAMPLES
from muster.control.cli.main import command_of, complete_parser
from muster.keeper.main import argument_parser as keeper_parser
from muster.node.arguments import argument_parser

FILES: Final = (
    ("/etc/muster/muster.toml", "the configuration, see muster.toml(5)"),
    ("/etc/muster/secret", "the cluster secret, mode 0600; the unit hands it to the daemon"),
    ("/var/lib/muster", "identity, journal and snapshots of this node"),
    ("/run/muster/muster.sock", "the control socket; members of the group muster may use it"),
)


def pages() -> dict[str, str]:
    """File name -> roff."""
    made = {
        "muster.1": _muster(),
        "musterd.8": _musterd(),
        "muster-keeper.8": _keeper(),
        "muster-api.8": _api(),
        "muster.toml.5": _toml(),
    }
    return {name: "\n".join(lines) + "\n" for name, lines in made.items()}


# --- roff -----------------------------------------------------------------------------------------


def _text(text: str) -> str:
    """Plain text, in which nothing is a request to the formatter."""
    escaped = text.replace("\\", "\\e").replace("-", "\\-")
    return "\n".join(
        f"\\&{line}" if line.startswith((".", "'")) else line for line in escaped.split("\n")
    )


def _bold(text: str) -> str:
    return f"\\fB{_text(text)}\\fR"


def _head(name: str, section: int, summary: str) -> Iterator[str]:
    yield f'.TH {name.upper()} {section} "" "muster {__version__}" "muster"'
    yield ".SH NAME"
    yield f"{_text(name)} \\- {_text(summary)}"


def _example(lines: str) -> Iterator[str]:
    yield from (".PP", ".nf", ".RS 4")
    yield from (_text(line) for line in lines.strip().splitlines())
    yield from (".RE", ".fi")


def _item(term: str, text: str) -> Iterator[str]:
    yield ".TP"
    yield _bold(term)
    yield _text(text) or "\\&"


def _files() -> Iterator[str]:
    yield ".SH FILES"
    for path, what in FILES:
        yield from _item(path, what)


# --- the programs ---------------------------------------------------------------------------------


def _muster() -> Iterator[str]:
    parser = complete_parser()
    yield from _head("muster", 1, "talk to the muster daemon on this host")
    yield ".SH SYNOPSIS"
    yield f"{_bold('muster')} \\fICOMMAND\\fR [\\fIVERB\\fR] [\\fIOPTION\\fR ...]"
    yield ".SH EXAMPLES"
    yield from _example(EXAMPLES)
    yield ".SH OPTIONS"
    yield from _options(options(parser))
    yield ".PP"
    yield _text("Every command that asks the daemon takes these options:")
    yield from _options(options(parser, common=True))
    yield ".SH COMMANDS"
    for word, command in verbs(parser).items():
        yield f'.SS "muster {_text(word)}"'
        _, summary = COMMANDS[word]
        yield _text(f"{summary[:1].upper()}{summary[1:]}.")
        yield from _command(command)
        yield from _example(command_of(word).examples)
    yield ".SH EXIT STATUS"
    yield from _exit_codes("## `muster`")
    yield from _files()
    yield from (".SH SEE ALSO", "musterd(8), muster.toml(5)")


def _command(parser: argparse.ArgumentParser) -> Iterator[str]:
    """The arguments of a command, and those of each of its verbs."""
    if not verbs(parser):
        yield from _usage(parser)
    yield from _options(options(parser))
    for verb in verbs(parser).values():
        yield from _usage(verb)
        yield _text(f"{verb.description}")
        yield ".RS 4"
        yield from _options(options(verb))
        yield ".RE"


def _usage(parser: argparse.ArgumentParser) -> Iterator[str]:
    yield ".PP"
    yield _bold(usage(parser))
    yield ".br"


def _musterd() -> Iterator[str]:
    parser = argument_parser()
    yield from _head("musterd", 8, "the muster cluster daemon")
    yield from (".SH SYNOPSIS", f"{_bold('musterd')} [\\fIOPTION\\fR ...]", ".SH DESCRIPTION")
    yield _text(
        "musterd runs on each host of a cluster. The daemons find each other, detect failures and "
        "share a strongly consistent store. After a network partition, only the side with a "
        "majority writes. musterd runs in the foreground, under systemd as musterd.service."
    )
    yield from _example("musterd --config /etc/muster/muster.toml")
    yield ".SH OPTIONS"
    yield from _options(options(parser))
    yield ".SH SIGNALS"
    yield from _item(
        "SIGTERM, SIGINT", "Stop gracefully. A second signal stops the daemon immediately."
    )
    yield from _item(
        "SIGHUP", "Reload the secret file and the configuration, like muster config reload."
    )
    yield ".SH EXIT STATUS"
    yield from _exit_codes("## `musterd`")
    yield from _files()
    yield from (".SH SEE ALSO", "muster(1), muster-keeper(8), muster.toml(5), systemctl(1)")


def _keeper() -> Iterator[str]:
    parser = keeper_parser()
    yield from _head("muster-keeper", 8, "grant the leases of a muster cluster's programs")
    yield from (".SH SYNOPSIS", f"{_bold('muster-keeper')} [\\fIOPTION\\fR ...]", ".SH DESCRIPTION")
    yield _text(
        f"{parser.description} musterd.service starts it, and upgrades leave it running. It "
        "listens on the UDP port node.keeper_port, which is 7416 by default. To list the leases:"
    )
    yield from _example("muster failover")
    yield ".SH OPTIONS"
    yield from _options(options(parser))
    yield ".SH FILES"
    yield from _item("/run/muster/muster.keeper", "its identity, port and keys, from musterd")
    yield from _item("/var/lib/muster-keeper/stamp", "when it has last granted a lease")
    yield from (".SH SEE ALSO", "muster(1), musterd(8), muster.toml(5)")


def _api() -> Iterator[str]:
    parser = api_parser()
    yield from _head("muster-api", 8, "serve a muster cluster to remote clients")
    yield from (".SH SYNOPSIS", f"{_bold('muster-api')} [\\fIOPTION\\fR ...]", ".SH DESCRIPTION")
    yield _text(f"{parser.description} It is off until you enable it:")
    yield from _example("systemctl enable --now muster-api")
    yield ".SH OPTIONS"
    yield from _options(options(parser))
    yield ".SH SIGNALS"
    yield from _item("SIGTERM, SIGINT", "Stop. Open requests get two seconds.")
    yield from _item("SIGHUP", "Reload the certificate and the limits. Connections stay open.")
    yield ".SH EXIT STATUS"
    yield from _exit_codes("## `muster-api`")
    yield ".SH FILES"
    yield from _item("/var/lib/muster-api/ca.pem", "the cluster's CA certificate, for clients")
    yield from (".SH SEE ALSO", "muster(1), musterd(8), muster.toml(5)")


def _options(listed: Iterable[Option]) -> Iterator[str]:
    group = ""
    for option in listed:
        if option.group and option.group != group:
            yield from (".PP", _text(f"{option.group[:1].upper()}{option.group[1:]}:"))
        group = option.group
        yield from _item(option.invocation, option.help)


def _exit_codes(heading: str) -> Iterator[str]:
    """The rows of the table below that heading."""
    text = (ROOT / "docs/reference/exit-codes.md").read_text(encoding="utf-8")
    part = text.partition(f"\n{heading}\n")[2].partition("\n## ")[0]
    for code, row in re.findall(r"^\| (\d+) \| (.*) \|$", part, flags=re.MULTILINE):
        meaning = re.split(r"(?<!\\) \| ", row)[0].rstrip(" |").replace("\\|", "|")
        yield from _item(code, meaning.replace("`", ""))


# --- the configuration ----------------------------------------------------------------------------


def _toml() -> Iterator[str]:
    yield from _head("muster.toml", 5, "the configuration of the muster daemon")
    yield ".SH DESCRIPTION"
    for entry in example_settings():
        if entry.section:
            yield f'.SH "[{entry.section}]"'
        if entry.setting:
            yield from _item(entry.setting, _plain(entry.comment))
        elif entry.comment:
            yield from (".PP", _text(_plain(entry.comment)))
    yield from _files()
    yield from (".SH SEE ALSO", "musterd(8), muster(1)")


def _plain(comment: Sequence[str]) -> str:
    return "\n".join(line.strip() for line in comment).replace("`", "")
