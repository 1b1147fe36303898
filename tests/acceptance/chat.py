"""Kill a host in the middle of the streams of examples/chat, and judge by the model's ledger.

Run by `make acceptance NAME=chat`. Conversations on two hosts have each read three tokens when one
host dies. The mock marks each token with its request, and records the history that it was sent.
"""

from __future__ import annotations

import argparse
import time
from concurrent.futures import ThreadPoolExecutor

import muster
from testkit.chat_example import running

CONVERSATIONS = 16


class Conversation:
    def __init__(self, client, key):
        self.chat = client.agent("chat", key, timeout_s=90.0)
        self.texts = [f"{key} before", f"{key} will hold and then go on", f"{key} after"]
        self.tokens = [list(self.say(0))]
        self.stream = self.say(1)
        self.tokens.append([next(self.stream) for _ in range(3)])
        assert len(self.chat.call("history")) == 2, "a running turn is visible"
        self.error = None

    def say(self, turn):
        return self.chat.stream("say", text=self.texts[turn])

    def go_on(self, killed_at):
        try:
            self.tokens[1].extend(self.stream)
        except muster.OutcomeUnknown as error:
            self.error = error
        self.ended_s = time.monotonic() - killed_at
        self.tokens.append(list(self.say(2)))
        self.next_turn_s = time.monotonic() - killed_at

    def judge(self, ledger):
        saved = []
        for turn, (text, tokens) in enumerate(zip(self.texts, self.tokens, strict=True)):
            requests = [each for each in ledger if each[0][-1]["content"] == text]
            assert len(requests) == 1, f"the model got {text!r} {len(requests)} times"
            messages, answer = requests[0]
            assert [each["content"] for each in messages] == [*saved, text], messages
            is_broken = turn == 1 and self.error is not None
            assert tokens == (answer[:3] if is_broken else answer), (tokens, answer)
            if not is_broken:
                saved += [text, "".join(answer)]
        assert [each["content"] for each in self.chat.call("history")] == saved


def main():
    argparse.ArgumentParser(description=__doc__).parse_args()
    with running("127.0.59") as (cluster, model), cluster.nodes[0].client() as client:
        chats = [Conversation(client, f"user{number}") for number in range(CONVERSATIONS)]
        victim = cluster.nodes[1]
        role = "the leader" if cluster.leader() is victim else "a follower"
        killed_at = time.monotonic()
        victim.kill_host()
        model.released.set()
        with ThreadPoolExecutor(CONVERSATIONS) as pool:
            list(pool.map(lambda chat: chat.go_on(killed_at), chats))
        for chat in chats:
            chat.judge(model.ledger)
    broken = [chat for chat in chats if chat.error]
    whole = [chat for chat in chats if not chat.error]
    print(f"killed {victim.name}, {role}, in the middle of {len(chats)} streams")
    for what, group in (("broke off", broken), ("were completed", whole)):
        assert group, f"no streams {what}"
        ended_s = max(chat.ended_s for chat in group)
        next_s = max(chat.next_turn_s for chat in group)
        print(f"{len(group)} {what} within {ended_s:.1f} s; next turns saved by {next_s:.1f} s")
    print(f"the error: {broken[0].error}")
    print(f"{len(model.ledger)} requests: none repeated, no answers joined, no turn half saved")


if __name__ == "__main__":
    main()
