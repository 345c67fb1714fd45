"""Generated one-step word problems with an irrelevant third number, and their reward."""

from __future__ import annotations

import hashlib
import random
import re

NAMES = ("Anna", "Ben", "Carla", "David", "Emma", "Frank", "Grace", "Henry", "Julia", "Leo", "Maria", "Noah")
THINGS = ("apples", "books", "cards", "coins", "cookies", "eggs", "marbles", "pencils", "shells", "stamps", "toys")
# Operation -> stories about {a} and {b}. The last two of each are never trained on.
STORIES = {
    "+": (
        "{name} has {a} {things} and buys {b} more. How many {things} does {name} have now?",
        "{name} has {a} {things} and {other} has {b}. How many {things} do they have together?",
        "{name} found {a} {things} on Monday and {b} on Friday. How many {things} did {name} find?",
        "{name} has {a} {things}. {other} gives {name} {b} {things}. How many does {name} have now?",
        "{name} has {a} {things}. {other} has {b} more than {name}. How many does {other} have?",
        "{name} sold {a} {things} and has {b} left. How many {things} did {name} have at first?",
        "A box holds {a} {things}. {name} puts in another {b}. How many {things} are in the box?",
        "{name} owns {a} old {things} and {b} new ones. How many {things} is that in all?",
    ),
    "-": (
        "{name} has {a} {things} and loses {b}. How many {things} are left?",
        "{name} has {a} {things} and gives {b} to {other}. How many does {name} have now?",
        "{name} has {a} {things} and {other} has {b}. How many more does {name} have?",
        "{name} needs {a} {things} and has {b}. How many more {things} does {name} need?",
        "{name} has {a} {things}. {other} has {b} fewer than {name}. How many does {other} have?",
        "{name} sold {b} of {a} {things}. How many {things} does {name} still have?",
        "A box holds {a} {things}. {name} takes out {b}. How many {things} are in the box?",
        "{name} owns {a} {things}. {b} are old and the rest are new. How many are new?",
    ),
    "*": (
        "{name} has {a} bags with {b} {things} each. How many {things} does {name} have?",
        "{name} buys {b} {things} every day for {a} days. How many {things} does {name} buy?",
        "{name} gives {b} {things} to each of {a} friends. How many {things} does {name} give away?",
        "{name} buys {a} {things} for {b} dollars each. How many dollars does {name} pay?",
        "{name} has {a} {things}. {other} has {b} times as many. How many does {other} have?",
        "{name} lays out {a} rows of {b} {things}. How many {things} are there?",
        "A box holds {b} {things}. How many {things} are in {a} boxes?",
        "Each of {a} children owns {b} {things}. How many {things} is that in all?",
    ),
}
UNSEEN = 2
SIZES = {"train": 4096, "validation": 128, "test": 384, "unseen": 256}
ASIDES = ("{name} is {c} years old.", "{name} lives in house number {c}.", "{name} has {c} cousins.")


def problems(split: str, count: int) -> list[dict[str, str]]:
    """Return problems of the split train, validation or test, or with new wordings: unseen.

    A story with the same two numbers is in one split, whatever its names and things, and in a held-out one only once.
    """
    rng, found = random.Random(split), dict[str, dict[str, str]]()
    while len(found) < count:
        operation = rng.choice(list(STORIES))
        stories = STORIES[operation]
        story = rng.choice(stories[-UNSEEN:] if split == "unseen" else stories[:-UNSEEN])
        a, b = (rng.randint(2, 9 if operation == "*" else 20) for _ in range(2))
        answer, core = {"+": a + b, "-": a - b, "*": a * b}[operation], f"{story} {sorted((a, b))}"
        home = {0: "test", 1: "test", 2: "validation"}.get(hashlib.sha256(core.encode()).digest()[0] % 10, "train")
        if answer > 0 and split in (home, "unseen"):
            (name, other), things, c = rng.sample(NAMES, 2), rng.choice(THINGS), rng.randint(2, 20)
            text = f"{rng.choice(ASIDES)} {story}".format(a=a, b=b, c=c, name=name, other=other, things=things)
            found[text if split == "train" else core] = {"question": text, "answer": str(answer)}
    return list(found.values())


def final_number(response: str) -> str | None:
    numbers = re.findall(r"-?\d+(?:\.\d+)?", response)
    return numbers[-1] if numbers else None


def reward(response: str, answer: str) -> bool:
    """Whether the last number is the answer. No box or wording is asked for, which leaves little format to learn."""
    return final_number(response) == answer


def always_adding(split: str) -> float:
    """Return the accuracy of adding a story's last two numbers without reading it: the baseline to beat."""
    rows = problems(split, SIZES[split])
    sums = [sum(map(int, re.findall(r"\d+", row["question"])[-2:])) for row in rows]
    return sum(reward(str(total), row["answer"]) for total, row in zip(sums, rows, strict=True)) / len(rows)


if __name__ == "__main__":
    for held_out in ("test", "unseen"):
        print(f"always adding scores {always_adding(held_out):.3f} on {held_out}")
