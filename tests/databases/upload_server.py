"""Stores uploads in $MUSTER_DATA/uploads, as a mail server stores messages.

Each request on port 7001 is a line with a name and the content, and its reply means that the file
is on the disk. The reply to an empty line lists all names.

All uploads have one temporary name, unless the argument is `--unique-names`. If a power cut brought
that name back as a hard link, the next upload would overwrite an older one.
"""

import os
import socketserver
import sys
import threading
from pathlib import Path

PORT = 7001

ONE_AT_A_TIME = threading.Lock()


def sync(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    os.fsync(descriptor)
    os.close(descriptor)


class Session(socketserver.StreamRequestHandler):
    def handle(self) -> None:
        uploads = Path("uploads")
        for line in self.rfile:
            name, _, content = line.decode().strip().partition(" ")
            if name:
                new = Path(f"{name}.new" if "--unique-names" in sys.argv else "incoming")
                with ONE_AT_A_TIME:
                    new.write_text(content)
                    sync(new)
                    new.rename(uploads / name)
                    sync(uploads)
            reply = name or " ".join(each.name for each in uploads.iterdir())
            self.wfile.write(reply.encode() + b"\n")


class Server(socketserver.ThreadingTCPServer):
    allow_reuse_address = True
    daemon_threads = True


if __name__ == "__main__":
    os.chdir(os.environ["MUSTER_DATA"])
    Path("uploads").mkdir(exist_ok=True)
    Server(("127.0.0.1", PORT), Session).serve_forever()
