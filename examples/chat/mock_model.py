"""A mock of OpenAI's chat API on loopback: `python mock_model.py 8057`.

It repeats the last message, and marks each token with the number of its request. The words `time`
and `mail` make it call these tools. After the word `hold` it waits.
"""

import contextlib
import json
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

ARGUMENTS = {"time": {"zone": "UTC"}, "mail": {"to": "bob", "text": "Tea?"}}


class MockModel(ThreadingHTTPServer):
    request_queue_size = 128

    def __init__(self, port=0, address="127.0.0.1"):
        super().__init__((address, port), Handler)
        url = f"http://{address}:{self.server_port}/v1"
        self.environ = {"CHAT_URL": url, "CHAT_MODEL": "mock"}
        self.ledger = []
        """The messages of each request, and the tokens of its whole answer."""
        self.lock = threading.Lock()
        self.released = threading.Event()

    def __enter__(self):
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()
        return self

    def __exit__(self, *_):
        self.released.set()
        self.shutdown()
        self.server_close()


class Handler(BaseHTTPRequestHandler):
    disable_nagle_algorithm = True

    def do_POST(self):
        messages = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["messages"]
        asked = [call["id"] for each in messages for call in each.get("tool_calls", ())]
        answered = [each["tool_call_id"] for each in messages if each["role"] == "tool"]
        if self.path != "/v1/chat/completions" or asked != answered:
            self.send_error(400, "wrong path, or a tool call without its result")
            return
        with contextlib.suppress(ConnectionError):  # the agent's host may die
            self.send_response(200)
            self.send_header("Content-Type", "text/event-stream")
            self.end_headers()
            self.answer(messages)

    def answer(self, messages):
        words = messages[-1]["content"].split()
        tools = [word for word in words if word in ARGUMENTS and messages[-1]["role"] == "user"]
        with self.server.lock:
            number = len(self.server.ledger)
            tokens = [] if tools else [f"{word}#{number} " for word in words]
            self.server.ledger.append((messages, tokens))
        self.wfile.write(b": a comment\r\n\r\n")
        self.delta(role="assistant", content=None)
        for token in tokens:
            self.delta(content=token)
            if token.startswith("hold#"):
                self.server.released.wait()
        for index, name in enumerate(tools):
            head = {"index": index, "id": f"call_{number}_{index}", "type": "function"}
            self.delta(tool_calls=[head | {"function": {"name": name, "arguments": ""}}])
        for part in (slice(5), slice(5, None)):
            for index, name in enumerate(tools):
                function = {"arguments": json.dumps(ARGUMENTS[name])[part]}
                self.delta(tool_calls=[{"index": index, "function": function}])
        self.delta("tool_calls" if tools else "stop")
        self.chunk([])
        self.wfile.write(b"data: [DONE]\n\n")

    def delta(self, finish_reason=None, **delta):
        self.chunk([{"index": 0, "delta": delta, "finish_reason": finish_reason}])

    def chunk(self, choices):
        head = {"id": "mock", "object": "chat.completion.chunk", "created": 0, "model": "mock"}
        self.wfile.write(f"data: {json.dumps(head | {'choices': choices})}\n\n".encode())

    def log_message(self, *_):
        pass


if __name__ == "__main__":
    MockModel(int(sys.argv[1])).serve_forever()
