"""Writes the rules of `firewall_rules` to the packet filter. It changes no rule of anybody else.

**Drops** are in the table `muster` of nftables, or without `nft` in chains of the iptables table
`mangle`. Both come before destination NAT. A drop holds whatever another table accepts.

**Accepts** count only in the table that would drop the packet. Docker and ufw drop by the policy of
an iptables chain, so the worker appends a chain of its own there, and keeps it last. It overrides
the policy, but no rule. The administrator's own nftables tables are never edited.

Each rule has a digest of all rules as its comment. So a listing shows whether they are intact, also
if the firewall has loaded a saved copy of earlier ones.
"""

from __future__ import annotations

import hashlib
import shutil
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from muster.base.netfilter.ruleset import FAMILIES, IPTABLES, Ruleset, read_iptables, run
from muster.worker.firewall_rules import Accept, Drop, Rule
from muster_protocol.errors import LocalError

HOOKS: Final = ("prerouting", "input", "forward", "output")

ACCEPT_CHAINS: Final = {"FORWARD": "MUSTER-ROUTED", "INPUT": "MUSTER-DNS"}


def install(rules: Sequence[Rule], version: int, present: Ruleset | None = None) -> bool:
    """Replace all rules of an IP version. Without any, nothing of muster is left. If the `present`
    rules are given, only what differs is written. Returns whether anything was. Blocks.

    Errors: LocalError.
    """
    drops = [rule for rule in rules if isinstance(rule, Drop)]
    accepts = [rule for rule in rules if isinstance(rule, Accept)]
    has_written = False
    if shutil.which("nft"):
        has_written = _install_nft(drops, f"{FAMILIES[version]} muster", present)
        drops = []  # iptables has the earlier ones if nftables was installed since
    elif drops and not shutil.which(IPTABLES[version]):
        raise LocalError("there is no packet filter: apt install nftables")
    tables = read_iptables(version) if present is None else present.iptables[version]
    if script := iptables_script(drops, accepts, tables):
        run(f"{IPTABLES[version]}-restore", "--wait", "--noflush", text=script)
    return has_written or bool(script)


def remove_all() -> None:
    """Remove what any worker has installed. Blocks. Errors: LocalError."""
    for version in FAMILIES:
        install((), version)


def _digest(lines: Sequence[str]) -> str:
    return hashlib.blake2b("\n".join(lines).encode(), digest_size=6).hexdigest()


def _install_nft(drops: Sequence[Drop], table: str, present: Ruleset | None) -> bool:
    hooks = [hook for hook in HOOKS if any(rule.hook == hook for rule in drops)]
    rules = [f"{hook} ct state established,related accept" for hook in hooks]
    rules += [f"{rule.hook} {rule.nft} drop" for rule in drops]
    digest = _digest(rules)
    if present is not None:
        text = present.nft.get(table, "")
        if text.count(digest) == len(rules) and bool(text) == bool(rules):
            return False
    lines = [f"add table {table}", f"delete table {table}"]
    lines += [f"add table {table}"] if rules else []
    lines += [f"add chain {table} {x} {{ type filter hook {x} priority mangle; }}" for x in hooks]
    lines += [f'add rule {table} {rule} comment "{digest}"' for rule in rules]
    run("nft", "--file", "-", text="\n".join([*lines, ""]))
    return True


def iptables_script(
    drops: Sequence[Drop], accepts: Sequence[Accept], tables: Mapping[str, str]
) -> str:
    """The input of `iptables-restore --noflush` that gives `tables` these rules; "" if they have
    them."""
    changes: dict[str, list[str]] = {"mangle": [], "filter": []}
    for hook in HOOKS:
        own = [rule for rule in drops if rule.hook == hook]
        rules = [f"{each} -j RETURN" for rule in own for each in rule.spared]
        rules += [f"{rule.iptables} -j DROP" for rule in own]
        if rules:
            rules.insert(0, "-m conntrack --ctstate ESTABLISHED,RELATED -j RETURN")
        parent = hook.upper()
        table = tables.get("mangle", "")
        changes["mangle"] += _chain(table, parent, f"MUSTER-{parent}", rules, is_last=False)
    for parent, chain in ACCEPT_CHAINS.items():
        table = tables.get("filter", "")
        # The chain stays if the policy changes, as it does for a moment in `ufw reload`.
        is_needed = f":{parent} DROP" in table or f":{chain} " in table
        rules = [f"{x.iptables} -j ACCEPT" for x in accepts if x.chain == parent and is_needed]
        changes["filter"] += _chain(table, parent, chain, rules, is_last=True)
    return "".join(
        "\n".join([f"*{name}", *lines, "COMMIT", ""]) for name, lines in changes.items() if lines
    )


def _chain(
    table: str, parent: str, chain: str, rules: Sequence[str], *, is_last: bool
) -> Iterator[str]:
    """The commands that give one of muster's chains these rules, and one jump from `parent`."""
    jump = f"{parent} -j {chain}"
    siblings = [line[3:] for line in table.split("\n") if line.startswith(f"-A {parent} ")]
    unlink = [f"-D {jump}"] * siblings.count(jump)
    if not rules:
        if f":{chain} " in table:
            yield from (*unlink, f"-F {chain}", f"-X {chain}")
        return
    digest = _digest([chain, *rules])
    if table.count(digest) != len(rules):
        yield f":{chain} - [0:0]"  # creates the chain, or empties it
        yield from (f"-A {chain} -m comment --comment {digest} {rule}" for rule in rules)
    if len(unlink) != 1 or (is_last and siblings[-1] != jump):
        yield from (*unlink, f"-A {jump}" if is_last else f"-I {jump}")
