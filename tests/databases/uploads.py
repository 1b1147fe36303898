"""The client of `upload_server`. The content of each file follows from its number."""

import shlex
import sys
from random import Random

from databases import upload_server
from databases.engines import Stream

SERVER = shlex.join([sys.executable, "-IS", upload_server.__file__])


def content_of(number):
    """btrfs keeps the smallest of these in its metadata, and the others in extents."""
    random = Random(number)
    return random.randbytes(random.choice((50, 3_000, 20_000))).hex()


class Uploads(Stream):
    def __init__(self):
        super().__init__(upload_server.PORT)

    def write(self, number, _page):
        self.socket.sendall(f"{number} {content_of(number)}\n".encode())
        self.line()

    def numbers(self):
        self.socket.sendall(b"\n")
        return set(map(int, self.line().split()))

    def check(self, _pages):
        """The server cannot tell. `damaged` reads its files."""
        return ""


def damaged(folder):
    """The files that differ from what was uploaded under their names."""
    return [x for x in folder.iterdir() if x.read_bytes() != content_of(int(x.name)).encode()]
