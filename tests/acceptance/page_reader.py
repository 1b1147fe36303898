"""Booted hosts follow a page of the manual, and must print what it shows.

A `console` block names the host of each command, as `testkit.transcripts` describes. A block that
names a file writes or edits it, as in `testkit.page_files`. Any other block of `sh` runs on each
host, and one of `toml` has settings for each.
"""

import re
import shlex
import time
import tomllib

from hostkit.booted import SECRET, SHARED
from hostkit.network import NETWORK
from testkit.page_files import BLOCK, write_block
from testkit.releases import ROOT
from testkit.transcripts import PASTE, RETRY_TIMEOUT_S, matches, steps_of

SHOWN_NETWORK = "192.0.2"
QUESTION = "[y/N] "
NOTHING = "(?!)"


def sections(page):
    text = (ROOT / page).read_text(encoding="utf-8").replace(SHOWN_NETWORK, NETWORK)
    return list(filter(BLOCK.search, text.split("\n## ")))


class Reader:
    """All commands run in `directory`, which the hosts share. The options are regular expressions.

    `ignored`: output that is not compared. `varying`: text of the page that stands for any text.
    `repeated`: commands that a reader repeats until they print what the page shows.
    """

    def __init__(self, lab, cluster, *, ignored, varying=NOTHING, repeated=NOTHING):
        self.directory = lab.shared / "shop"  # it gives the web stack its name
        self.directory.mkdir()
        self._cluster = cluster
        self._ignored = re.compile(ignored, re.MULTILINE)
        self._varying = re.compile(varying)
        self._repeated = re.compile(repeated)

    def steps(self, section):
        """The steps of the `console` blocks. The other blocks are carried out on the way."""
        for block in BLOCK.finditer(section):
            kind, text = block.groups()
            if kind == "diff" or text.startswith("# "):
                write_block(self.directory, kind, text)
            elif kind == "sh":
                self._cluster.run_everywhere(f"set -e\n{text}")
            elif kind == "toml":
                for host in self._cluster:
                    host.configure("worker", **tomllib.loads(text)["worker"])
            yield from steps_of(block[0])

    def type(self, host, step):
        command, shown = step.command, "".join(f"{line}\n" for line in step.shown)
        if PASTE in shown:
            host.write("/root/pasted", self._cluster[0].read(SECRET))
            command, shown = f"{command} </root/pasted", shown.partition("\n")[2]
        if QUESTION in shown:
            command = f"echo y | NO_COLOR=1 script -qec {shlex.quote(command)} /dev/null"
        lines = self._varying.sub("…", self._ignored.sub("", shown)).splitlines()
        shell = f"cd {SHARED}/shop; export HOME=/root BUILDAH_ISOLATION=chroot"
        deadline = time.monotonic() + RETRY_TIMEOUT_S * bool(self._repeated.fullmatch(command))
        while True:
            code, output = host.attempt(f"{shell}; {command}")
            if QUESTION in shown:  # the terminal has echoed the reply before the question
                output = output.removeprefix("y\n").replace(QUESTION, f"{QUESTION}y\n")
            if code == step.exit_code and matches(lines, self._ignored.sub("", output)):
                return
            assert time.monotonic() < deadline, f"{command} ended with {code}:\n{output}"
            time.sleep(1.0)  # a reader does not type faster
