"""One agent for each user. It answers questions, and passes the user's ratings to the variable."""

import dspy
import msgspec

import muster
import program


class Exchange(msgspec.Struct):
    number: int
    question: str
    answer: str
    trial_id: str = ""
    """Empty if the answer came from the best knobs, without a trial."""


class Tutor(muster.Agent):
    keyed = True
    entry_schema = Exchange

    @muster.resource
    def language_model(self) -> dspy.LM:
        return program.language_model()  # a missing setting fails the deployment, and no call

    @muster.action(exclusive=True, timeout_s=100)
    async def ask(self, question: str, explore: bool = True) -> Exchange:
        """With `explore`, the answer is a trial, which `rate` ends."""
        variable = self.cluster.variable("knobs")
        trial = await variable.ask() if explore else None
        try:
            answer = await program.answer(trial.value if trial else await variable.best(), question)
        except dspy.AdapterParseError:
            if trial:
                await trial.tell(False)
            raise muster.Refused("garbled", "the model's reply is garbled: ask again") from None
        exchange = Exchange(len(self.entries) + 1, question, answer, trial.id if trial else "")
        self.entries[f"{exchange.number:08}"] = exchange
        return exchange

    @muster.action(retries=3)
    async def rate(self, number: int, is_good: bool) -> bool:
        """Returns whether the rating has counted. Only the first one of a trial does."""
        if (exchange := self.entries.get(f"{number:08}")) is None:
            raise muster.Refused("unknown", f"{self.key} has no answer with the number {number}")
        if not exchange.trial_id:
            return False
        return await self.cluster.variable("knobs").tell(exchange.trial_id, is_good)

    @muster.action(read_only=True)
    def history(self) -> list[Exchange]:
        return list(self.entries.values())
