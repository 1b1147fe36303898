"""`make docs`: writes docs/reference/ from the code. A test fails if those pages are stale."""

from __future__ import annotations

import argparse
import itertools
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

import reference_python
from built_in_signals import FAMILIES, INTERNAL
from grammar import ROOT, Option, example_settings, options, short_usage, verbs
from markup import anchor, code, prose, sentence, table
from muster.base.config.schema import RENAMED
from muster.control.cli.catalog import ALIASES, GROUPS
from muster.control.cli.main import command_of, complete_parser
from muster.node.arguments import argument_parser
from muster_protocol.base import features

FOLDER: Final = ROOT / "docs/reference"
NOTICE: Final = "<!-- Generated from the code by `make docs`. Do not edit. -->"
COMPATIBILITY: Final = ROOT / "docs/reference/compatibility.md"
WORKERS: Final = {0: "any", 3: "0.4", 5: "0.4", 6: "0.5", 7: "0.6", 8: "0.7"}
"""The first release whose worker has at least this version."""


def pages() -> dict[str, str]:
    """The text of each page, by its file name. A page is made of blocks, such as paragraphs."""
    made = {
        "commands.md": _commands(),
        "settings.md": _settings(),
        "python-api.md": reference_python.page(),
        "signals.md": _signals(),
    }
    return {
        name: "\n\n".join([*filter(None, blocks), NOTICE]) + "\n" for name, blocks in made.items()
    }


def compatibility_page() -> str:
    """The page on compatibility, with a current table of features after its notice."""
    rows = [
        (each.name, str(each.cluster_version or "any"), WORKERS[each.worker_version])
        for each in vars(features).values()
        if isinstance(each, features.Feature) and (each.cluster_version or each.worker_version)
    ]
    blocks = COMPATIBILITY.read_text(encoding="utf-8").split("\n\n")
    blocks[blocks.index(NOTICE) + 1] = table(("feature", "cluster version", "worker"), rows)
    return "\n\n".join(blocks)


def _commands() -> Iterator[str]:
    parser = complete_parser()
    yield "# Commands"
    yield (
        "Every command of `muster`, as `muster COMMAND --help` shows it. "
        "`muster --help` lists the everyday commands, and `muster --help-all` lists them all. "
        "See also the [exit codes](exit-codes.md)."
    )
    links = {
        title: ", ".join(f"[{word}](#{anchor(f'muster {word}')})" for word in commands)
        for title, commands in GROUPS.items()
    }
    yield table(("group", "commands"), links.items())
    yield "Every command that asks the daemon takes these options:"
    yield from _options(options(parser, common=True))
    aliases = ", ".join(f"`{alias}` for `{word}`" for alias, word in ALIASES.items())
    yield f"Aliases: {aliases}."
    for title, commands in GROUPS.items():
        yield f"## {title}"
        for word in commands:
            yield from _command(verbs(parser)[word], "###", command_of(word).examples)
    yield "## The daemon"
    yield from _command(argument_parser(), "###", "musterd --config /etc/muster/muster.toml")


def _command(parser: argparse.ArgumentParser, level: str, examples: str) -> Iterator[str]:
    yield f"{level} {parser.prog}"
    yield f"`{short_usage(parser)}`"
    yield sentence(prose(parser.description or ""))
    yield code(examples, "sh") if examples else ""
    yield from _options(options(parser))
    yield _epilog(parser.epilog or "")
    for verb in dict.fromkeys(verbs(parser).values()):
        own = getattr(verb, "examples", "")
        yield from _command(verb, f"{level}#", own if own != examples else "")


def _epilog(text: str) -> str:
    """The text after the options. One with columns or indented lines keeps its layout."""
    return code(text, "text") if "  " in text else prose(text.strip())


def _options(listed: Iterable[Option]) -> Iterator[str]:
    for group, members in itertools.groupby(listed, key=lambda option: option.group):
        rows = [(f"`{option.invocation}`", prose(option.help)) for option in members]
        yield table(("argument", prose(group) or "meaning"), rows)


def _settings() -> Iterator[str]:
    yield "# Settings"
    yield (
        "The settings of `/etc/muster/muster.toml`, with their defaults. "
        "[example.toml](../../configs/example.toml) has the same as a file."
    )
    for is_setting, entries in itertools.groupby(example_settings(), lambda e: bool(e.setting)):
        if is_setting:
            rows = []
            for entry in entries:
                name, _, default = entry.setting.partition(" = ")
                rows.append((f"`{name}`", f"`{default}`", prose(" ".join(entry.comment))))
            yield table(("setting", "default", "meaning"), rows)
            continue
        for entry in entries:
            yield f"## `[{entry.section}]`" if entry.section else ""
            yield from _comment(entry.comment)
    yield "## Old names"
    yield table(("still works", "for"), [(f"`{old}`", f"`{new}`") for old, new in RENAMED.items()])


def _comment(lines: Sequence[str]) -> Iterator[str]:
    """A comment of the example file as paragraphs. Its indented lines are examples."""
    for is_example, run in itertools.groupby(lines, lambda line: line.startswith(" ")):
        text = "\n".join(run)
        yield code(text, "toml") if is_example else prose(re.sub(r"\n{3,}", "\n\n", text).strip())


def _signals() -> Iterator[str]:
    yield "# Built-in signals"
    yield (
        "The [signals](../python/signals.md) that muster itself publishes. "
        "`muster signals tail` shows "
        "them, and an agent receives them through its `routes`. A signal with the scope `node` "
        "stays on the node that has observed it. One with the scope `cluster` reaches every member."
    )
    for family in FAMILIES:
        yield f"## {family.title}"
        rows = [
            (f"`{signal.type}`", signal.scope.name.lower(), signal.when, _fields(signal.fields))
            for signal in family.signals
        ]
        headings = ("type", "scope", "when", "more data" if family.fields else "data")
        width = 4 if any(signal.fields for signal in family.signals) else 3
        yield table(headings[:width], [row[:width] for row in rows])
        if family.fields:
            fields = [(f"`{name}`", meaning) for name, meaning in family.fields.items()]
            yield table(("data of all these", "meaning"), fields)
    internal = ", ".join(f"`{name}`" for name in INTERNAL)
    yield f"Internal, with data that may change: {internal}."


def _fields(fields: Mapping[str, str]) -> str:
    return "; ".join(f"`{name}` ({meaning})" for name, meaning in fields.items())


def main() -> None:
    COMPATIBILITY.write_text(compatibility_page(), encoding="utf-8")
    FOLDER.mkdir(exist_ok=True)
    for name, text in pages().items():
        (FOLDER / name).write_text(text, encoding="utf-8")


if __name__ == "__main__":
    main()
