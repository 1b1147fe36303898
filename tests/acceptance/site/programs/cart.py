"""A keyed agent that keeps tokens. The imported ones have entries instead."""

import hashlib
import os

import msgspec

import muster

RELEASE = "RELEASE"


class State(msgspec.Struct):
    tokens: list[str] = []


class Cart(muster.Agent):
    keyed = True
    state: State

    @muster.action
    def add(self, token: str) -> dict[str, str]:
        self.state.tokens.append(token)
        return {"program": os.environ["MUSTER_PROGRAM"], "release": RELEASE, "key": self.key}

    @muster.action(read_only=True)
    def digest(self) -> str:
        return hashlib.sha256("".join(self.entries.values()).encode()).hexdigest()

    @muster.action(read_only=True)
    def read(self) -> list[str]:
        return self.state.tokens
