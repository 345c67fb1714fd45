"""Generated one-step word problems with an irrelevant third number, and their reward.

python examples/stories/problems.py [FOLDER]   # prints the best fixed rules; writes the problems to FOLDER
"""

import hashlib
import json
import operator
import random
import re
import sys
from collections import Counter
from itertools import permutations
from pathlib import Path
from typing import Any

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
# Operation -> stories whose answer is {a} times {b}, and then that operation with {c}.
HARD_STORIES = {
    "+": (
        "{name} has {a} bags with {b} {things} each and buys {c} more. How many {things} does {name} have now?",
        "{name} lays out {a} rows of {b} {things}. {other} adds {c} {things}. How many {things} are there?",
    ),
    "-": (
        "{name} has {a} bags with {b} {things} each and loses {c}. How many {things} are left?",
        "{name} buys {b} {things} every day for {a} days and gives {c} to {other}. How many does {name} have now?",
    ),
}
HARD_NUMBERS = range(13, 100)
UNSEEN = 2
SIZES = {"train": 4095, "validation": 60, "test": 240, "unseen": 240}
NUMBERS = range(2, 13)  # of every operation, so that they don't give it away
ASIDES = ("{name} is {c} years old.", "{name} lives in house number {c}.", "{name} has {c} cousins.")
APPLY = {"+": operator.add, "-": operator.sub, "*": operator.mul}
PLACES = ("first", "second", "third")
Problem = dict[str, Any]  # question, answer, operation, and the two numbers that matter


def problems(split: str, count: int) -> list[Problem]:
    """Return problems of the split train, validation or test, or with new wordings: unseen.

    The operations take turns, and the aside stands before any sentence. A story with the same two numbers is in one
    split, whatever its names and things, and in a held-out one only once.
    """
    rng, found = random.Random(split), dict[str, Problem]()
    while len(found) < count:
        operation = [*STORIES][len(found) % len(STORIES)]
        stories = STORIES[operation]
        story = rng.choice(stories[-UNSEEN:] if split == "unseen" else stories[:-UNSEEN])
        *pair, c = rng.sample(NUMBERS, 3)
        b, a = sorted(pair)
        core = f"{story} {a} {b}"
        tenth = hashlib.sha256(core.encode()).digest()[0] % 10
        if split in ("test" if tenth < 3 else "validation" if tenth == 3 else "train", "unseen"):
            (name, other), things, sentences = rng.sample(NAMES, 2), rng.choice(THINGS), re.split(r"(?<=\.) ", story)
            sentences.insert(rng.randrange(len(sentences)), rng.choice(ASIDES))
            text = " ".join(sentences).format(a=a, b=b, c=c, name=name, other=other, things=things)
            row = {"question": text, "answer": str(APPLY[operation](a, b)), "operation": operation, "numbers": [a, b]}
            found.setdefault(text if split == "train" else core, row)
    return list(found.values())


def hard_problems(count: int) -> list[Problem]:
    """Return training problems of two operations on two-digit numbers, which SmolLM2-135M almost never solves."""
    rng, rows = random.Random("hard"), dict[str, Problem]()
    while len(rows) < count:
        operation = rng.choice([*HARD_STORIES])
        (a, b, c), (name, other), things = rng.sample(HARD_NUMBERS, 3), rng.sample(NAMES, 2), rng.choice(THINGS)
        text = rng.choice(HARD_STORIES[operation]).format(a=a, b=b, c=c, name=name, other=other, things=things)
        answer = APPLY[operation](a * b, c)
        rows[text] = {"question": text, "answer": str(answer), "operation": f"*{operation}", "numbers": [a, b, c]}
    return list(rows.values())


def write_problems(folder: Path) -> None:
    """Write each split, and train_hard_50.jsonl: the training set with half of its problems replaced by hard ones."""
    sets = {split: problems(split, count) for split, count in SIZES.items()}
    half = SIZES["train"] // 2
    sets["train_hard_50"] = hard_problems(half) + sets["train"][half:]
    folder.mkdir(parents=True, exist_ok=True)
    for name, rows in sets.items():
        (folder / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows), encoding="utf-8")


def final_number(response: str) -> str | None:
    numbers = re.findall(r"-?\d+(?:\.\d+)?", response)
    return numbers[-1] if numbers else None


def reward(response: str, answer: str) -> bool:
    """Whether the last number is the answer. No box or wording is asked for, which leaves little format to learn."""
    return final_number(response) == answer


def fixed_rules(rows: list[Problem]) -> dict[str, list[bool]]:
    """Return which problems each rule solves that reads no word: a constant, one operation on the numbers at two
    places, or one on the two numbers that matter, as if it were told which."""
    ((constant, _),) = Counter(row["answer"] for row in rows).most_common(1)
    answers = {f"always {constant}": [int(constant)] * len(rows)}
    written = [[*map(int, re.findall(r"\d+", row["question"]))] for row in rows]
    for sign, apply in APPLY.items():
        answers[f"a {sign} b"] = [apply(*row["numbers"]) for row in rows]
        for i, j in permutations(range(len(PLACES)), 2):
            answers[f"{PLACES[i]} {sign} {PLACES[j]}"] = [abs(apply(numbers[i], numbers[j])) for numbers in written]
    return {
        name: [str(x) == row["answer"] for x, row in zip(said, rows, strict=True)] for name, said in answers.items()
    }


def always_adding(split: str) -> float:
    """Return the accuracy of adding a story's two numbers without reading it."""
    return sum(fixed_rules(problems(split, SIZES[split]))["a + b"]) / SIZES[split]


if __name__ == "__main__":
    if sys.argv[1:]:
        write_problems(Path(sys.argv[1]))
    for held_out in ("test", "unseen"):
        rules = fixed_rules(problems(held_out, SIZES[held_out]))
        best = max(rules, key=lambda name: sum(rules[name]))
        print(f"the best fixed rule, {best}, scores {sum(rules[best]) / SIZES[held_out]:.3f} on {held_out}")
