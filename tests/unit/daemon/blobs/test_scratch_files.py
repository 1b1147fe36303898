"""On a full disk, transient blobs take a bounded amount of memory."""

import os

import pytest

from muster.blobs.scratch_files import ScratchFiles
from muster.blobs.space import Space
from muster.client._blob_channel import NoSpace
from muster_protocol.limits import BLOB_SENDER_MEMORY_BYTES_MAX

WHOLE_DISK = 2**62


def test_no_sender_takes_the_memory_of_the_others(tmp_path):
    files = ScratchFiles(Space(tmp_path, "n1"))
    taken = []
    for sender in ("root", "pool", None):
        taken.append(files.take(BLOB_SENDER_MEMORY_BYTES_MAX, sender, leave=WHOLE_DISK))
        with pytest.raises(NoSpace):
            files.take(1, sender, leave=WHOLE_DISK)
    with pytest.raises(NoSpace):
        files.take(1, "late", leave=WHOLE_DISK)
    for file in taken:
        files.give_back(file)
    files.give_back(files.take(1, "late", leave=WHOLE_DISK))


def test_a_reader_keeps_a_file_in_memory_through_its_flush_and_its_end(tmp_path):
    files = ScratchFiles(Space(tmp_path, "n1"))
    file = files.take(5, "root", leave=WHOLE_DISK)
    file.written = os.write(file.descriptor, b"value")
    with file.for_reader() as reader:
        file.flush(lambda: True)
        files.give_back(file)
        assert os.read(reader, 9) == b"value"
