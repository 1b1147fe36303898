"""Imported jobs get the same command, shell, input and variables as under Debian's cron.

That cron runs in namespaces of its own, in which /etc and its spool have only this test's files.
The shell of each job is a script that records how it was started.
"""

from __future__ import annotations

import ast
import os
import pwd
import shutil
import signal
import subprocess
import tomllib
from pathlib import Path

import pytest

from muster.node.commands.local_cluster import wait_for
from muster.scheduler.commands.declaring import declared, from_table
from muster.worker.host.host_command import Accounts, Commands
from testkit.commandline import muster

CRON = shutil.which("cron", path="/usr/local/libexec/muster-tests:/usr/sbin")

pytestmark = [
    pytest.mark.integration,
    pytest.mark.root,
    pytest.mark.skipif(CRON is None, reason="needs Debian's cron: see .ci/install"),
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root"),
]

ALONE = """
mount -t tmpfs tmpfs /run
mount -t tmpfs tmpfs /var/spool
mkdir -p /var/spool/cron
mount --bind "$0/spool" /var/spool/cron
mount --bind "$0/etc" /etc
exec "$1" -f
"""

RECORDER = """#!/usr/bin/python3 -IS
import os, sys
found = open("/proc/self/environ", "rb").read().decode().split("\\0")[:-1]
record = sys.argv[1:], sys.stdin.buffer.read(), os.getcwd(), dict(v.split("=", 1) for v in found)
with open({log!r}, "a") as log:
    log.write(ascii(record) + "\\n")
"""

ADDED = ("USER", "PYTHONUNBUFFERED", "MUSTER_PROGRAM", "MUSTER_NODE", "MUSTER_HOST_ADDRESS")
"""By muster, as docs/reference/cron-equivalents.md says."""

VARIABLES = [
    'A=say "hi"', "A='say \"hi\"'", "A=ssh -i '/root/my key'", 'A=" x "  ', 'A=""', "A = b  c \t",
    "A='\"x\"'", "A=a#b # c", "A=$HOME\\n%", "A==b", "A=a\u2028b\x7f\x1b\x0cc", "'B'=c", '"C D"=e',
    "E-f.g=1", "é=ü", "LOGNAME=other", "USER=other", 'MAILTO=""', "BASH_ENV=/etc/x",
    "PATH=/opt:/bin", "HOME=/usr",
]  # fmt: skip
COMMANDS = [
    "plain", "a  b \t", r"date +\%F", r"a\\b", r"a\\\%b", r"a\b\&", "a\\", "a &", "a &>/dev/null",
    "a # note", "A=1 a", "rm -r /srv/cache/\u2028old", "a\x0cb\x7f\x1b\x85c", "'a' \"b\" `c` $d",
    "a%", "a%%", "a %b%c", r"a\\%b", r"a%b\%c\\d\e%", r"a%b\\%c", "a%b\\", "a%-n 'b' $c",
]  # fmt: skip


def crontab(shell: Path, column: str) -> str:
    """Variables come last, because `sh`, which passes an input on, drops those with odd names."""
    lines = [f"SHELL={shell}", f"  # a comment\u2028@reboot {column}hidden"]
    lines += [f" @reboot\t {column}{command}" for command in COMMANDS]
    for number, variable in enumerate(VARIABLES):
        lines += [variable.replace('MAILTO=""', 'MAILTO=""'), f"@reboot {column}job {number}"]
    return "".join(f"{line}\n" for line in lines)


def records(log: Path) -> list[tuple]:
    found = [ast.literal_eval(line) for line in log.read_text().splitlines()]
    for *_, variables in found:
        variables.pop("PWD", None)  # each shell sets it
    return sorted(found, key=lambda record: record[:2])


def run_cron(root: Path, path: str, text: str) -> None:
    """Let cron run the jobs of one crontab, as it does after a boot."""
    files = {
        "etc/passwd": f"root:x:0:0::{pwd.getpwnam('root').pw_dir}:/bin/false\n",
        "etc/pam.d/cron": "".join(
            f"{kind} sufficient pam_permit.so\n" for kind in ("auth", "account", "session")
        ),
        path: text,
    }
    (root / "spool/crontabs").mkdir(parents=True)
    for name, content in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(content, encoding="utf-8")
        (root / name).chmod(0o600)
    unshare = ["unshare", "--mount", "--net", "--pid", "--kill-child", "--mount-proc"]
    command = [*unshare, "sh", "-ec", ALONE, root, CRON]
    with subprocess.Popen(command, env={"PATH": os.defpath}) as cron:
        try:
            count = len(COMMANDS) + len(VARIABLES)
            wait_for(lambda: (root / "log").read_text().count("\n") >= count, 60, "cron's jobs")
        finally:
            cron.send_signal(signal.SIGKILL)


@pytest.mark.parametrize(
    ("path", "column", "option"),
    [("spool/crontabs/root", "", "--user=root"), ("etc/cron.d/shop", "root ", "--system")],
)
def test_each_job_starts_as_under_cron(tmp_path: Path, path: str, column: str, option: str) -> None:
    log = tmp_path / "log"
    shell = tmp_path / "shell"
    log.touch()
    shell.write_text(RECORDER.format(log=str(log)))
    shell.chmod(0o755)
    text = crontab(shell, column)
    run_cron(tmp_path, path, text)
    of_cron = records(log)

    log.write_text("")
    imported = muster("import-cron", option, "-", stdin=text.encode())
    assert imported.code == 0, imported.out
    of_worker = {"PATH": "/usr/local/bin"}
    commands = Commands(Accounts(["root"]), node="n1", environ=of_worker, secrets=tmp_path / "s")
    for name, table in tomllib.loads(imported.out).items():
        task = declared(name, from_table(table), context=None)["program"].task
        job = commands.make(name, task, task.command)
        variables = {
            key: value
            for key, value in job.environment.items()
            if key not in ADDED or key in task.environment
        }
        subprocess.run(job.argv, env=variables, cwd=job.directory, input=b"", check=True)
    assert records(log) == of_cron
