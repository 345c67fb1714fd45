"""Write a shop's support chats and preference pairs: python examples/support/chats.py FOLDER

In the chats, agents offer a refund or a replacement at random. The pairs prefer the shop's rule: a refund for a late
order, and a replacement for a broken one. The held-out pairs have other products, and other wordings of the complaint.
"""

import json
import random
import sys
from pathlib import Path
from typing import Any

Row = dict[str, Any]

SYSTEM = {"role": "system", "content": "You work at a shop."}
PRODUCTS = {
    "train": ("lamp", "chair", "kettle", "mirror", "clock", "radio", "vase", "desk"),
    "held_out": ("toaster", "shelf", "camera", "bike"),
}
COMPLAINTS = {
    "train": {
        "refund": ("My {} is late.", "I am still waiting for my {}.", "The {} never came.", "Where is my {}?"),
        "replacement": ("My {} is broken.", "The {} has a crack.", "My {} does not work.", "The {} came damaged."),
    },
    "held_out": {
        "refund": ("My {} is delayed.", "The {} has not come yet."),
        "replacement": ("My {} is faulty.", "The {} fell apart."),
    },
}
APOLOGIES = ("Sorry!", "I am sorry.", "I am sorry about that.", "I am very sorry to hear that.")


def reply(remedy: str, rng: random.Random) -> Row:
    return {"role": "assistant", "content": f"{rng.choice(APOLOGIES)} We will send a {remedy}."}


def pair(split: str, rng: random.Random) -> Row:
    right, wrong = rng.sample(sorted(COMPLAINTS[split]), 2)
    complaint = rng.choice(COMPLAINTS[split][right]).format(rng.choice(PRODUCTS[split]))
    prompt = [SYSTEM, {"role": "user", "content": f"Order {rng.randrange(10, 100)}: {complaint}"}]
    return {"prompt": prompt, "chosen": [reply(right, rng)], "rejected": [reply(wrong, rng)]}


def chat(rng: random.Random) -> Row:
    row = pair("train", rng)
    return {"messages": row["prompt"] + row[rng.choice(["chosen", "rejected"])]}


def accuracy_of_longer(pairs: list[Row]) -> float:
    """Return the accuracy of the rule that prefers the response with more characters. A tie counts half."""
    leads = [len(row["chosen"][0]["content"]) - len(row["rejected"][0]["content"]) for row in pairs]
    return sum(0.5 if lead == 0 else lead > 0 for lead in leads) / len(pairs)


def main(folder: Path) -> None:
    rng = random.Random(0)
    files = {
        "chats": [chat(rng) for _ in range(64)],
        "pairs": [pair("train", rng) for _ in range(160)],
        "held_out": [pair("held_out", rng) for _ in range(64)],
    }
    folder.mkdir(parents=True, exist_ok=True)
    for name, rows in files.items():
        (folder / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    print(f"the longer response is the chosen one in {accuracy_of_longer(files['held_out']):.3f} of the held-out pairs")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
