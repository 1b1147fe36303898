"""Arguments of a user's command that a parser could take for its own."""

from __future__ import annotations

import random

ARGUMENTS = (
    *([word] for word in ("-n", "-t", "-T", "-i", "-it", "-h", "--help", "--json", "--tty")),
    *([word] for word in ("--", "-", "-1", "-la", "-u", "--user=7", "--no-stdin")),
    *([word] for word in ("", " ", "a b", "-a b", "ü\n", "$HOME", "*", "'", "@file", "k=v")),
    ["-u", "7"],
    ["--timeout", "5"],
    ["--", "-n"],
    ["-x", "--socket", "db.sock"],
    ["-x", "--instance", "1"],
)


def random_arguments(rng: random.Random) -> list[str]:
    """Up to four arguments. `--instance` comes only after a foreign option: alone, it is ours."""
    return [word for each in rng.choices(ARGUMENTS, k=rng.randint(1, 4)) for word in each]
