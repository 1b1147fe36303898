"""A mock of OpenAI's chat API on loopback: `python mock_server.py 8058`.

It knows the questions of `evaluate.py`. Like a real model, it answers in a sentence unless it is
asked for one word, and it errs more often at a higher temperature.
"""

import json
import random
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from evaluate import QUESTIONS


class MockServer(ThreadingHTTPServer):
    def __init__(self, port=0):
        super().__init__(("127.0.0.1", port), Handler)
        self.environ = {
            "MODEL_URL": f"http://127.0.0.1:{self.server_port}/v1",
            "MODEL_NAME": "mock",
        }
        self.ledger = []
        """For each request: whether it asks for one word, and its temperature."""
        self.random = random.Random(0)

    def __enter__(self):
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()
        return self

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()

    def reply(self, request):
        instructions, *_, question = (json.dumps(message) for message in request["messages"])
        is_brief = "one word" in instructions
        self.ledger.append((is_brief, request["temperature"]))
        answer = next((known for asked, known in QUESTIONS.items() if asked in question), None)
        if answer is None:
            return "I have never heard of that."  # DSPy cannot parse this
        if self.random.random() < request["temperature"] * 0.6:
            answer = "Atlantis"
        answer = answer if is_brief else f"I think that it is {answer}."
        return f"<answer>\n{answer}\n</answer>"


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if self.path != "/v1/chat/completions":
            self.send_error(404)
            return
        message = {"role": "assistant", "content": self.server.reply(request)}
        choice = {"index": 0, "message": message, "finish_reason": "stop"}
        head = {"id": "mock", "object": "chat.completion", "created": 0, "model": "mock"}
        body = json.dumps(head | {"choices": [choice]}).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


if __name__ == "__main__":
    MockServer(int(sys.argv[1])).serve_forever()
