"""Which words of a line are muster's, and which go to the user's command."""

import random
import shlex

import pytest

from muster.control.cli.main import _parse, command_of
from muster.control.cli.parser import take_warnings
from muster_protocol.errors import UsageError
from testkit.exec_lines import random_arguments

VERBS = ("exec", "lock", "elect", "kv watch", "shared watch")


def parsed(line):
    word, *rest = shlex.split(line)
    return _parse(word, command_of(word), rest)


@pytest.mark.parametrize("verb", VERBS)
@pytest.mark.parametrize(
    "command",
    [
        "mv new old -n", "ls -t", "df -h", "tool --json", "helm upgrade --timeout 5m",
        "psql --user me", "git checkout -- file", "compose up --wait", "sh -c '' -- -x",
    ],
)  # fmt: skip
def test_a_command_keeps_its_words(verb, command):
    args = parsed(f"{verb} box {command}")
    assert vars(args) | {"_given": None} == vars(parsed(f"{verb} box")) | {
        "command": shlex.split(command),
        "_given": None,
    }


@pytest.mark.parametrize("verb", VERBS)
def test_all_words_after_the_separator_arrive_without_a_warning(verb):
    for seed in range(20):
        command = ["tool", *random_arguments(random.Random(seed)), "--socket", "theirs"]
        args = parsed(f"{verb} box --socket ours -- {shlex.join(command)}")
        assert (args.command, args.socket, take_warnings(args)) == (command, "ours", [])


@pytest.mark.parametrize(
    ("line", "option", "value", "command", "warning"),
    [
        ("exec web --instance 1", "instance", "1", "", ""),
        ("exec web --instance 1 ls -l", "instance", "1", "ls -l", ""),
        ("exec -itu me web id", "user", "me", "id", ""),
        ("exec -iume web id", "user", "me", "id", ""),
        ("exec web id --instance=1", "instance", "1", "id", "muster takes --instance"),
        ("exec web id -u me", "user", "", "id -u me", "id gets the -u"),
        ("exec web rm -- -f", "name", "web", "rm -- -f", "rm gets the --"),
        ("lock a job 1 --wait 0 --places 2", "places", 2, "job 1", "muster takes --wait and"),
        ("lock a job --wait 5 -- -v", "wait", 5, "job -v", "muster takes --wait"),
        ("lock a rsync -- -a b c", "name", "a", "rsync -a b c", "muster takes --"),
        ("elect a --value -1 job", "value", "-1", "job", ""),
        ("elect a --value='b c' job", "value", "b c", "job", ""),
        ("kv watch '' job --after 3", "after", 3, "job", "muster takes --after"),
        ("shared watch a job --socket s", "socket", "s", "job", "muster takes --socket"),
    ],
)
def test_only_a_line_with_two_readings_gets_a_warning(line, option, value, command, warning):
    args = parsed(line)
    assert (getattr(args, option), args.command) == (value, command.split())
    assert [each.startswith(warning) for each in take_warnings(args)] == [True] * bool(warning)


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        ("exec box mv new old -n --instance 1", "may be for muster or for mv"),
        ("exec -e A=b box env", "unrecognized arguments: -e"),
        ("lock -- job now", "required: NAME"),
    ],
)
def test_an_unclear_line_is_refused(line, reason):
    with pytest.raises(UsageError, match=reason):
        parsed(line)
