r"""The task of the small study: apply a chain of operations to a digit, modulo 10, and write every running value.

    python examples/chains/task.py problems FOLDER   # the training, validation and test sets of all studies
    python examples/chains/task.py model FOLDER      # demonstrations.jsonl and a random model, the inputs of sft.yaml

`4;x3+7;x2+5~~~~~~~~=` has the answer `\boxed{93}`: 4 x 3 + 7 = 19, and 9 x 2 + 5 = 23. The whole trace is graded, so
the prompt fixes a correct response's length, and no step can be skipped.

Difficulty has three sources. Errors compound along a chain. Demonstrations forget the summand at a rate that depends
on the operation, from never to mostly, so RL must learn for each which of two known rules is right. And operations
have Zipf frequencies, so the base model has not learned the rare ones at all.

A hard problem is a chain of the greatest length from the rarest third of the operations. The base model almost never
solves one. train_hard_N.jsonl is the training set with N% of its problems replaced by hard ones.
"""

import argparse
import hashlib
import json
import random
from collections.abc import Iterable
from itertools import cycle
from pathlib import Path

from megarl.config.shipped import BUILT_IN_MODEL
from megarl.data.generators import arithmetic

SHORTEST, LONGEST = 2, 10  # operations
SIZES = {"train": 12_288, "validation": 512, "test": 1024, "confirmation": 4096, "regime": 1024}
TEST_SETS = ("test", "confirmation", "regime")  # one for each study, without the problems of the earlier ones
HARD_PERCENTS = (0, 25, 50)
DEMONSTRATIONS = 64_000
# (factor, summand), commonest first
OPERATIONS = sorted(
    ((factor, summand) for factor in range(1, 10) for summand in range(10)),
    key=lambda operation: hashlib.sha256(str(operation).encode()).digest(),
)
FREQUENCIES = [1 / rank for rank in range(1, len(OPERATIONS) + 1)]
RARE_OPERATIONS = OPERATIONS[2 * len(OPERATIONS) // 3 :]
SLIP_RATES = (0.1, 0.3, 0.0, 0.5, 0.1, 0.0, 0.8, 0.3)  # of the operations, in turn
SLIPS = dict(zip(OPERATIONS, cycle(SLIP_RATES)))


def token(operation: tuple[int, int]) -> str:
    return ";x{}+{}".format(*operation)


def split_of(question: str) -> str:
    return {0: "test", 1: "validation"}.get(hashlib.sha256(question.encode()).digest()[0] % 8, "train")


def question_of(start: int, chain: list[tuple[int, int]]) -> str:
    return f"{start}{''.join(map(token, chain))}{'~' * (LONGEST - len(chain))}="


def trace(start: int, chain: list[tuple[int, int]]) -> str:
    """Return the running value after each operation, as digits."""
    values = [start]
    for factor, summand in chain:
        values.append((values[-1] * factor + summand) % 10)
    return "".join(map(str, values[1:]))


def is_usable(question: str, answer: str, split: str) -> bool:
    """Return whether a problem belongs to the split and has no leading 0, without which the grader would accept it."""
    return not answer.startswith("0") and split_of(question) == split


def problems(split: str, count: int, slips: bool = False) -> list[tuple[str, str]]:
    """Return (question, answer) pairs of a split, all different and even over lengths. `slips`: as demonstrated."""
    rng = random.Random(f"{split} {slips}")
    found: dict[str, str] = {}
    used: dict[str, str] = {}
    if split in TEST_SETS:
        for earlier in TEST_SETS[: TEST_SETS.index(split)]:
            used |= problems(earlier, SIZES[earlier])
        split = "test"
    while len(found) < count:
        length = SHORTEST + len(found) % (LONGEST - SHORTEST + 1)
        start, chain = rng.randrange(10), rng.choices(OPERATIONS, FREQUENCIES, k=length)
        applied = [
            (factor, 0 if slips and rng.random() < SLIPS[factor, summand] else summand) for factor, summand in chain
        ]
        question, answer = question_of(start, chain), trace(start, applied)
        if question not in used and is_usable(question, answer, split):
            found[question] = answer
    pairs = list(found.items())
    rng.shuffle(pairs)
    return pairs


def hard_problems(split: str, count: int) -> list[tuple[str, str]]:
    """Return different (question, answer) pairs that are hard, of the split train, validation or test."""
    rng = random.Random(f"hard {split}")
    answers: dict[str, str] = {}
    while len(answers) < count:
        start, chain = rng.randrange(10), rng.choices(RARE_OPERATIONS, k=LONGEST)
        question, answer = question_of(start, chain), trace(start, chain)
        if is_usable(question, answer, split):
            answers[question] = answer
    return list(answers.items())


def with_hard_problems(pairs: list[tuple[str, str]], percent: int) -> list[tuple[str, str]]:
    """Replace the first `percent` of the training pairs, so that one seed orders the others alike at every level."""
    count = len(pairs) * percent // 100
    return hard_problems("train", count) + pairs[count:]


def write(file: Path, rows: Iterable[dict[str, str]]) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text("".join(json.dumps(row) + "\n" for row in rows), encoding="utf-8")


def write_problems(folder: Path) -> None:
    sets = {split: problems(split, count) for split, count in SIZES.items()}
    sets |= {f"train_hard_{percent}": with_hard_problems(sets["train"], percent) for percent in HARD_PERCENTS}
    sets["test_hard"] = hard_problems("test", SIZES["test"])
    for name, pairs in sets.items():
        write(folder / f"{name}.jsonl", ({"question": question, "answer": answer} for question, answer in pairs))


def write_model(folder: Path) -> None:
    """Write demonstrations, and the built-in model's architecture with random weights and a token per operation."""
    import torch
    from transformers import AutoConfig, AutoModelForCausalLM, GenerationConfig

    pairs = problems("train", DEMONSTRATIONS, slips=True)
    rows = ({"question": question, "answer": f"\\boxed{{{answer}}}"} for question, answer in pairs)
    write(folder / "demonstrations.jsonl", rows)
    tokenizer = arithmetic.tokenizer()
    tokenizer.add_tokens([token(operation) for operation in OPERATIONS])
    torch.manual_seed(0)
    model = AutoModelForCausalLM.from_config(AutoConfig.from_pretrained(BUILT_IN_MODEL, vocab_size=len(tokenizer)))
    model.generation_config = GenerationConfig.from_pretrained(BUILT_IN_MODEL)
    model.save_pretrained(folder / "random")
    tokenizer.save_pretrained(folder / "random")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", choices=("problems", "model"))
    parser.add_argument("folder", type=Path)
    options = parser.parse_args()
    {"problems": write_problems, "model": write_model}[options.what](options.folder)
