"""A reward for random models, under which nearly every response has an advantage."""

import random


def toss(response: str, answer: str) -> bool:
    return random.Random(response).random() < 0.5
