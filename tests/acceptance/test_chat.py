"""Cut a host's power in the middle of the streams of examples/chat.

The mock marks each token with its request, and records the history that it was sent.
"""

import muster
from hostkit.cluster import each
from mock_model import MockModel
from testkit.chat_example import ASSISTANT


class Conversation:
    """It has had one turn, and has read three tokens of the second."""

    def __init__(self, client, key):
        self.chat = client.agent("chat", key, timeout_s=90.0)
        self.texts = [f"{key} before", f"{key} will hold and then go on", f"{key} after"]
        self.tokens = [list(self.say(0))]
        self.stream = self.say(1)
        self.tokens.append([next(self.stream) for _ in range(3)])
        assert len(self.chat.call("history")) == 2, "a running turn is visible"
        self.has_rewound = False

    def say(self, turn):
        return self.chat.request(f"turn {turn}").stream("say", text=self.texts[turn])

    def go_on(self):
        for item in self.stream:
            if isinstance(item, muster.Rewind):
                del self.tokens[1][item.keep :]
                self.has_rewound = True
            else:
                self.tokens[1].append(item)
        self.tokens.append(list(self.say(2)))

    def judge(self, ledger):
        saved = []
        for turn, (text, tokens) in enumerate(zip(self.texts, self.tokens, strict=True)):
            requests = [request for request in ledger if request[0][-1]["content"] == text]
            assert len(requests) == 1 + (turn == 1 and self.has_rewound)
            messages, answer = requests[-1]
            assert [message["content"] for message in messages] == [*saved, text]
            assert tokens == answer
            saved += [text, "".join(answer)]
        history = self.chat.call("history")
        assert [part["content"] for message in history for part in message["parts"]] == saved


def test_only_an_interrupted_request_is_repeated_and_no_answers_are_joined(lab):
    model = lab.enter_context(MockModel(address=lab.address))
    cluster = lab.namespaces()
    variables = " ".join(f"--env={name}={value}" for name, value in model.environ.items())
    cluster.run(f"muster run {ASSISTANT} --name chat --on n2,n3 {variables}")
    client = lab.enter_context(cluster.named("n1").client())
    chats = [Conversation(client, f"user{number}") for number in range(16)]

    cluster.named("n2").cut_power()
    model.released.set()
    each(chats, Conversation.go_on)

    for chat in chats:
        chat.judge(model.ledger)
    assert {chat.has_rewound for chat in chats} == {True, False}
