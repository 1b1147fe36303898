"""The DSPy program. The agent and the pool both run it, with any OpenAI-compatible server."""

import functools
import os
from typing import Any

import dspy

import muster
from knobs import PROMPTS

Knobs = dict[str, Any]
"""A value of the variable."""

os.environ.setdefault("LITELLM_LOCAL_MODEL_COST_MAP", "true")  # or DSPy downloads a price list


@functools.cache
def language_model() -> dspy.LM:
    for name in ("MODEL_URL", "MODEL_NAME"):
        if not os.environ.get(name):
            raise muster.UsageError(f"{name} is not set: add it to model.env")
    return dspy.LM(
        f"openai/{os.environ['MODEL_NAME']}",
        model_type="chat",
        api_base=os.environ["MODEL_URL"],
        api_key=os.environ.get("MODEL_API_KEY", "none"),
        max_tokens=100,
        cache=False,  # a cached answer would count as a new result
    )


def predictor(knobs: Knobs) -> dspy.Predict:
    signature = dspy.Signature("question -> answer", PROMPTS[knobs["prompt"]])
    predict = dspy.Predict(signature, temperature=knobs["temperature"])
    predict.set_lm(language_model())
    return predict


async def answer(knobs: Knobs, question: str) -> str:
    """Errors: dspy.AdapterParseError if the model's reply has another format."""
    prediction = await predictor(knobs).acall(question=question)
    return prediction.answer


def is_correct(knobs: Knobs, question: str, expected: str) -> bool:
    """Runs in the pool. An unreachable model raises an error: it says nothing about the knobs."""
    try:
        prediction = predictor(knobs)(question=question)
    except dspy.AdapterParseError:
        return False
    return dspy.evaluate.answer_exact_match(dspy.Example(answer=expected), prediction)
