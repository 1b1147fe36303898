"""A pool and its client may have different versions of Python, and each has its own pickles."""

import collections
import subprocess
import sys
from pathlib import PurePosixPath

import pytest

from muster import UsageError
from muster.client.batches.pickling import PYTHON, pickled, run_chunk, unpickled
from muster_protocol.agents.batches import Chunk, Returned

SCRIPT = """
import dataclasses, sys, typing
from muster.client.batches.pickling import pickled

PASSWORD = "not for the pool"

@dataclasses.dataclass
class Node:
    value: int
    following: Node | None = None

class Pair(typing.NamedTuple):
    node: Node
    other: Unknown

def double(number: Unknown) -> int:
    return 2 * Pair(Node(number), None).node.value

sys.stdout.buffer.write(pickled(double, "the function"))
"""


def outcome(function, *arguments, python):
    calls = [(0, pickled((arguments, {}), "the input"))]
    chunk = Chunk(digest="", functions=[function], calls=calls, python=python)
    (returned,) = run_chunk(chunk, "n1")
    return unpickled(returned)


def test_a_result_with_bytecode_does_not_reach_another_python():
    """It crashed the client."""
    code = "__import__('collections').defaultdict(lambda: 0)"
    value, _ = outcome(pickled(eval, "eval"), code, {}, python=PYTHON)
    assert isinstance(value, collections.defaultdict)
    _, error = outcome(pickled(eval, "eval"), code, {}, python="3.99")
    assert isinstance(error, UsageError)


def test_an_exception_loses_its_bytecode_for_another_python():
    _, error = outcome(pickled(exec, "exec"), "raise KeyError(lambda: 0)", {}, python="3.99")
    assert isinstance(error, KeyError)
    assert isinstance(error.args[0], str)


def test_a_path_of_python_3_13_is_read():
    data = b"cpathlib._local\nPurePosixPath\n(V/srv\ntR."
    assert unpickled(Returned(data)) == (PurePosixPath("/srv"), None)


@pytest.mark.skipif(sys.version_info < (3, 14), reason="needs the lazy annotations of Python 3.14")
def test_lazy_annotations_travel_without_the_globals_of_their_script():
    function = subprocess.check_output([sys.executable, "-c", SCRIPT])
    assert b"not for the pool" not in function
    assert outcome(function, 21, python=PYTHON) == (42, None)
