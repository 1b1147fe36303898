"""examples/chat: time to the first token, and lines of code.

Run by `make bench NAME=chat`. The model is a mock that answers at once, and holds back the rest
until the first token has arrived. So the times are overhead. Caller and agent are on different
nodes. The sides take turns, and each conversation has five turns. "seven actions" is the same chat
without turns and streams (`support/chat_steps.py`); its watch is opened before the clock starts.
"""

from __future__ import annotations

import argparse
import ast
import contextlib
import http.client
import json
import shutil
import statistics
import tempfile
import time
from pathlib import Path

from muster.node.commands.local_cluster import wait_for
from testkit.chat_example import ASSISTANT, deploy, running

BASELINE = Path(__file__).parent / "support/chat_steps.py"
TEXT = "hold" + " word" * 19
TURNS = 5
WARM_UP_ROUNDS = 10


def direct(_client, model, _key):
    """Each side yields when it is ready, and at its first token. Then it finishes the turn."""
    body = json.dumps({"messages": [{"role": "user", "content": TEXT}], "stream": True})
    yield
    with contextlib.closing(http.client.HTTPConnection(*model.server_address)) as connection:
        connection.request("POST", "/v1/chat/completions", body.encode())
        response = connection.getresponse()
        yield next(line for line in response if b"hold#" in line).decode()
        response.read()


def streamed(client, _model, key):
    yield
    yield from client.agent("chat", key).stream("say", text=TEXT)


def seven_actions(client, _model, key):
    texts = client.shared.value(f"tokens/{key}").watch()
    next(texts)
    yield
    chat = client.agent("steps", key)
    chat.call("say", text=TEXT)
    yield next(text for text in texts if text and "word" not in text)
    next(text for text in texts if len(text.split()) == len(TEXT.split()))
    await_status(chat, "idle")


SIDES = {"direct": direct, "stream": streamed, "seven actions": seven_actions}


def await_status(chat, status):
    wait_for(lambda: chat.call("status")["status"].startswith(status), 30, f"not {status}")


def check_baseline(client):
    """Its lines only count if its tools, its approval and its failures work."""
    chat = client.agent("steps", "check")
    chat.call("say", text="time mail")
    await_status(chat, "pending")
    chat.call("approve", call=chat.call("status")["calls"][0]["id"], allow=False)
    await_status(chat, "idle")
    assert "denied#" in chat.call("history")[-1]["content"]
    chat.call("say", text="cut")
    await_status(chat, "failed")


def first_token_ms(side, client, model, key):
    model.released.clear()
    steps = side(client, model, key)
    next(steps)
    began = time.perf_counter()
    token = next(steps)
    elapsed_s = time.perf_counter() - began
    assert f"hold#{len(model.ledger) - 1} " in token, token
    model.released.set()
    list(steps)
    return 1000 * elapsed_s


def size_of(path):
    """The classes `State` and `Chat`, without docstrings, comments and blank lines."""
    text = path.read_text()
    lines = []
    for node in ast.parse(text).body:
        if isinstance(node, ast.ClassDef):
            lines += map(str.strip, text.splitlines()[node.lineno - 1 : node.end_lineno])
    count = sum(bool(line) and not line.startswith(("#", '"""')) for line in lines)
    actions = sum("@muster.action" in line and "read_only" not in line for line in lines)
    return f"{count} lines, {actions} actions that are not read-only"


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=100)
    rounds = parser.parse_args().rounds
    if rounds < 2:
        parser.error("--rounds: at least 2")
    times = {name: [] for name in SIDES}
    with running("127.0.58") as (cluster, model), cluster.nodes[0].client() as client:
        with tempfile.TemporaryDirectory() as directory:
            shutil.copy(ASSISTANT, directory)
            shutil.copy(BASELINE, Path(directory, "agent.py"))
            deploy(cluster, model, directory, "steps")
        check_baseline(client)
        for number in range(WARM_UP_ROUNDS + rounds):
            for name in sorted(SIDES, reverse=bool(number % 2)):
                times[name].append(
                    first_token_ms(SIDES[name], client, model, f"k{number // TURNS}")
                )
    print(f"time to the first token, {rounds} rounds")
    for name, values in times.items():
        deciles = statistics.quantiles(values[WARM_UP_ROUNDS:], n=10, method="inclusive")
        print(f"  {name:14} median {deciles[4]:6.1f} ms, p90 {deciles[8]:6.1f} ms")
    print("the agent, without the tools and the model's client, which both share")
    print(f"  {'stream':14} {size_of(ASSISTANT)}\n  {'seven actions':14} {size_of(BASELINE)}")


if __name__ == "__main__":
    main()
