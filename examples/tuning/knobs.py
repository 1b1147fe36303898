"""The variable that chooses the prompt and the temperature of each request."""

import muster

PROMPTS = {
    "plain": "Answer the question.",
    "brief": "Answer the question with one word or one number, and nothing else.",
    "teacher": "You are a patient teacher. Answer the question in a full sentence.",
}


class Knobs(muster.Variable):
    values = {"prompt": list(PROMPTS), "temperature": muster.Number(0.0, 1.5, step=0.75)}
    strategy = muster.Bandit()
