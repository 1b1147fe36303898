"""Turns the lines of a crontab into a file for `muster apply`.

The result keeps the order of the lines: a job becomes a table, and all else a comment. Each job
gets the command, shell and variables that Debian's cron gives it (`programs.crontab`).
"""

from __future__ import annotations

import collections
import pwd
import re
import shutil
from typing import TYPE_CHECKING, Any, Final

from muster.scheduler.commands import shell_lines
from muster.scheduler.commands.declaring import declared, from_table
from muster.scheduler.commands.local_zone import host_zone
from muster_protocol.errors import UsageError
from muster_protocol.programs import crontab
from muster_protocol.programs.declare import LEAVES_CONTAINER, completed
from muster_protocol.text import toml_comment, toml_key, toml_value
from muster_protocol.types import MAIL_ADDRESS

if TYPE_CHECKING:
    from collections.abc import Iterator

    from muster.control.cli.context import Context

HEAD: Final = """\
# Before `muster apply`, switch these jobs off in cron, or they run twice: write # before their
# lines, on each host that has them. From then on, one host of the cluster runs each job. Add
# `everywhere = true` to a job that every host needs, or `on = ["n1", "n2"]` for certain hosts.
# Each host runs a job with `at-boot`. For a service on one host, delete that line.
# Each host must list the users of the jobs, also root, in `users` of its section [worker].
"""

WITH_INPUT: Final = ("/bin/sh", "-c", 'printf %s "$0" | "$@"')
"""Runs the arguments after the next one, with that as their standard input."""


class JobsFile:
    """The file for `muster apply`."""

    def __init__(self, context: Context, owner: str, *, is_guess: bool, zone: str = "") -> None:
        """`is_guess`: nobody has said that the crontab is that of `owner`. `zone`: that of its
        times, if it is not this host's."""
        self._context = context
        self._owner = owner
        self._is_guess = is_guess
        self._zone = zone
        self._lines = [HEAD]
        self._numbers = collections.Counter[str]()
        self.names: set[str] = set()
        self.refused = 0
        self.notes: dict[str, None] = {}
        """For standard error, each once."""

    def text(self) -> str:
        return re.sub("\n{3,}", "\n\n", "\n".join(self._lines).rstrip() + "\n")

    def add(self, line: crontab.Line) -> None:
        comment = line.text and toml_comment(line.text).rstrip()
        reason = line.error
        if line.job is not None:
            try:
                self._add_job(line.job)
            except UsageError as error:
                reason = str(error)
        elif not reason:
            self._lines.append(comment)
        if reason:
            self.refused += 1
            self._lines += [toml_comment(f"Not taken over: {reason}"), comment, ""]

    def _add_job(self, job: crontab.Job) -> None:
        """Errors: UsageError if `muster apply` would refuse it."""
        if self._is_guess and _begins_with_user(job):
            self.notes["if each line names a user, add --system; otherwise --user"] = None
            raise UsageError(f"{job.command.split()[0]} is a user, and no program: add --system")
        if shell_lines.has_container(job.command):
            raise UsageError(LEAVES_CONTAINER)
        if not (self._zone or job.when == "@reboot" or job.environment.get("CRON_TZ")):
            self._zone = host_zone()  # the TZ of this shell is not that of cron
        table = _table(job, job.user or self._owner, self._zone)
        program = declared("job", from_table(table), self._context)["program"]
        completed(program, name="job", files=(), size=0)
        variables = table.pop("env", {})
        self._lines += [
            *map(toml_comment, _remarks(job)),
            f"[{self._new_name(shell_lines.subject(job.command))}]",
            *(f"{key} = {toml_value(value)}" for key, value in table.items()),
            *(f"env.{toml_key(key)} = {toml_value(value)}" for key, value in variables.items()),
            "",
        ]
        for user in _recipients(job):
            if user not in table.get("email-to", ()):
                self.notes[f"{user} gets no mail any more: failures go to [alerts]"] = None

    def _new_name(self, subject: str) -> str:
        """With a number, if another program has this name."""
        name = subject
        while name in self.names:
            self._numbers[subject] += 1
            name = f"{subject}-{self._numbers[subject] + 1}"
        self.names.add(name)
        return name


def _table(job: crontab.Job, user: str, zone: str) -> dict[str, Any]:
    """The options of a job."""
    variables = job.environment
    command: str | list[str] = [job.shell, "-c", job.command]
    if job.input:
        command = [*WITH_INPUT, job.input, *command]
    elif not shell_lines.needs_shell(job.command, job.shell):
        command = job.command.rstrip()
    table: dict[str, Any] = {"command": command}
    if job.when == "@reboot":
        table["at-boot"] = True
    else:
        table["cron"] = crontab.plain_times(job.when)
        table["zone"] = variables.get("CRON_TZ") or zone
        if re.fullmatch("[1-9][0-9]*", minutes := variables.get("RANDOM_DELAY", "")):
            table["random-delay"] = f"{minutes}m"
    table |= {
        "user": user,
        "directory": variables.get("HOME"),
        "email-to": [each for each in _recipients(job) if re.fullmatch(MAIL_ADDRESS, each)],
        "like-cron": True,
        "env": dict(variables),
    }
    return {key: value for key, value in table.items() if value}


def _recipients(job: crontab.Job) -> list[str]:
    return re.findall(r"[^\s,]+", job.environment.get("MAILTO", ""))


def _remarks(job: crontab.Job) -> Iterator[str]:
    """Warnings about a line that probably does something else than its author thinks."""
    if job.input:
        yield r"The text after % is the command's input. For a percent sign, cron needs \%."
    if crontab.plain_times(job.when) != job.when:
        yield f"Debian's cron does not understand {job.when}, so this job may never have run."
    if "&>" in job.command and job.shell == "/bin/sh":
        yield "Debian's /bin/sh reads &> as &, which hides the exit code. Write > FILE 2>&1."


def _begins_with_user(job: crontab.Job) -> bool:
    """Whether a job's command looks like the last two columns of a system crontab."""
    match = re.match(r"([\w.-]+)[ \t]+[^\s-]", job.command)
    path = job.environment.get("PATH", crontab.DEFAULTS["PATH"])
    if match is None or shutil.which(match[1], path=path):
        return False
    try:
        pwd.getpwnam(match[1])
    except KeyError:
        return False
    return True
