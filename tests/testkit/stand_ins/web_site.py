"""A web site for the tests of routes: `web_site.py NAME NETWORK PORT LEDGER`.

On the host nN, it listens on NETWORK.N. It writes each POST into the ledger, and finishes its
requests after SIGTERM. `/drop` closes the connection without a response, and `/echo` upgrades it.
`/invalid` answers with a space in a header's name. `/noted` enters the ledger, whatever its body.
`/headers` answers with as many headers, and as many bytes of them, as the ingress promises to pass.
`/status/500/…` answers with that status, `/slow` after 0.3 s, and `/hang` not at all.
`/user` answers with the last credentials that its connection has had, as with NTLM.
A POST to `/denied` gets a 401 before its body is read.
A PUT gets the beginning of its response at once, and the size of its body at the end.
"""

import hashlib
import http.client
import json
import os
import signal
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

NAME, NETWORK, PORT, LEDGER = sys.argv[1:]
http.client._MAXHEADERS = 1_000
NODE = os.environ["MUSTER_NODE"]


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    user = ""

    def do_GET(self):
        if self.path.startswith("/drop"):
            self.do_POST()
            return
        if self.path.startswith("/status/"):
            status = int(self.path.split("/")[2])
            if status >= 500:
                print(f"Traceback: {NAME} has failed on purpose", flush=True)
            self.wfile.write(b"HTTP/1.1 %d As asked\r\nContent-Length: 0\r\n\r\n" % status)
            return
        if self.path.startswith("/slow"):
            time.sleep(0.3)
        if self.path == "/user":
            self.user = self.headers.get("Authorization", self.user)
            self.reply(user=self.user)
            return
        if self.path == "/invalid":
            self.wfile.write(b"HTTP/1.1 204 OK\r\nCache-Control : no-cache\r\n\r\n")
            return
        if self.path == "/headers":
            lines = b"".join(b"X-%03d: %s\r\n" % (n, b"x" * 247) for n in range(255))
            self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n%s\r\n" % lines)
            return
        if self.path in ("/noted", "/hang"):
            with open(LEDGER, "a") as ledger:
                ledger.write(f"{NAME} {self.path}\n")
        if self.path == "/hang":
            time.sleep(600)  # a site that hangs: the test's client leaves, and does not wait
        if self.path != "/echo":
            self.reply(headers=dict(self.headers), path=self.path)
            return
        self.wfile.write(b"HTTP/1.1 101 OK\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n")
        self.wfile.write(b"Sec-WebSocket-Accept: unchecked\r\n\r\n")
        for line in self.rfile:
            self.wfile.write(line)

    def do_POST(self):
        if self.path.startswith("/denied"):
            self.wfile.write(b"HTTP/1.1 401 Denied\r\nContent-Length: 0\r\n\r\n")
            self.close_connection = True
            return
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        with busy:
            with open(LEDGER, "a") as ledger:
                ledger.write(f"{NAME} {self.path}\n")
            self.close_connection |= self.path.startswith("/drop")
            if not self.path.startswith("/drop"):
                self.reply(digest=hashlib.sha256(body).hexdigest())

    def do_PUT(self):
        self.wfile.write(b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\nreading\n")
        self.close_connection = True
        size = len(self.rfile.read(int(self.headers.get("Content-Length", 0))))
        while "Transfer-Encoding" in self.headers and (more := int(self.rfile.readline(), 16)):
            size += len(self.rfile.read(more + 2)) - 2
        if "Transfer-Encoding" in self.headers:
            self.rfile.readline()
        self.wfile.write(b"%d" % size)

    def reply(self, **fields):
        body = json.dumps({"site": NAME, "node": NODE, **fields}).encode()
        self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))


busy = threading.Lock()
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
ThreadingHTTPServer.request_queue_size = 1024
server = ThreadingHTTPServer((f"{NETWORK}.{NODE[1:]}", int(PORT)), Handler)
threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
signal.sigwait([signal.SIGTERM])
server.shutdown()
server.socket.close()
busy.acquire()
