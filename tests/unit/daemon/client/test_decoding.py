"""Threads that receive their first replies at once. Each case has a process, since it may crash.

Only msgspec 0.22 has the race, so `make test-oldest-deps` runs these tests too.
"""

import subprocess
import sys

import pytest

PROGRAM = """
from __future__ import annotations
import os, sys, threading
from types import SimpleNamespace
import msgspec
from muster.client import _steps, agents, calls, shared_values

is_inside, is_decoded = threading.Event(), threading.Event()

def slowly(kind):
    is_inside.set()
    is_decoded.wait(0.2)  # the other thread's chance; if all is well, that thread waits for us
    return kind

class Inner(msgspec.Struct):
    number: slowly(int)

class Outer(msgspec.Struct):
    inner: Inner

def decode():
    assert {call} == Outer(Inner(1))

ACTION = SimpleNamespace(name="get", params=Inner, answer=Outer)
METHOD = SimpleNamespace(muster_action=ACTION)
VALUE = dict(inner=dict(number=1))
threading.Thread(target=decode).start()
is_inside.wait()
child = os.fork() if {forks} else 0
if child:
    sys.exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
decode()
is_decoded.set()
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("call", "forks"),
    [
        ("calls.typed(VALUE, Outer)", False),
        ("calls.typed(VALUE, Outer)", True),
        ("_steps.typed([VALUE], list[Outer])[0]", False),
        ("agents._Called(METHOD, (), {}).typed(VALUE)", False),
        ("shared_values.Values('key', Outer).value(msgspec.json.encode(VALUE).decode())", False),
    ],
)
def test_a_reply_is_decoded_while_another_thread_first_uses_its_type(call, forks):
    program = PROGRAM.format(call=call, forks=forks)
    done = subprocess.run(
        [sys.executable, "-Wignore", "-c", program], capture_output=True, text=True, timeout=120
    )
    assert (done.returncode, done.stderr) == (0, "")
