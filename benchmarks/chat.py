"""examples/chat: time to the first token.

Run by `make bench NAME=chat`. The model is a mock that answers at once, and holds back the rest
until the first token has arrived. So the times are overhead. Caller and agent are on different
nodes. The sides take turns, and each conversation has five turns.
"""

from __future__ import annotations

import argparse
import contextlib
import http.client
import json
import statistics
import time

from testkit.chat_example import running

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


SIDES = {"direct": direct, "stream": streamed}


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


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=100)
    rounds = parser.parse_args().rounds
    if rounds < 2:
        parser.error("--rounds: at least 2")
    times = {name: [] for name in SIDES}
    with running("127.0.58") as (cluster, model), cluster.nodes[0].client() as client:
        for number in range(WARM_UP_ROUNDS + rounds):
            for name in sorted(SIDES, reverse=bool(number % 2)):
                times[name].append(
                    first_token_ms(SIDES[name], client, model, f"k{number // TURNS}")
                )
    print(f"time to the first token, {rounds} rounds")
    for name, values in times.items():
        deciles = statistics.quantiles(values[WARM_UP_ROUNDS:], n=10, method="inclusive")
        print(f"  {name:14} median {deciles[4]:6.1f} ms, p90 {deciles[8]:6.1f} ms")


if __name__ == "__main__":
    main()
