"""A keyed agent that pays for each token in a durable turn, and keeps it. The imported ones have
entries instead."""

import asyncio
import hashlib
import os

import msgspec

import muster

RELEASE = "RELEASE"


def transfer(token: str, key: str) -> None:
    """The bank is outside the hosts. It takes the money once for each key."""
    with open("/shared/ledger/payments", "a") as ledger:
        ledger.write(f"{token} {key}\n")


async def pay(token: str) -> None:
    transfer(token, muster.step_key())
    await asyncio.sleep(0.2)  # the money is gone, and the agent does not know it yet


class State(msgspec.Struct):
    tokens: list[str] = []


class Cart(muster.Agent):
    keyed = True
    state: State

    @muster.action(durable=True)
    async def add(self, token: str) -> dict[str, str]:
        await muster.step("pay", pay, token)
        self.state.tokens.append(token)
        return {"program": os.environ["MUSTER_PROGRAM"], "release": RELEASE, "key": self.key}

    @muster.action(read_only=True)
    def digest(self) -> str:
        return hashlib.sha256("".join(self.entries.values()).encode()).hexdigest()

    @muster.action(read_only=True)
    def read(self) -> list[str]:
        return self.state.tokens
