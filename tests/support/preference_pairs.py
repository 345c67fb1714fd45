"""Preference pairs in the layouts that TRL documents, and a small chat model to train on them. The rows are our own."""

import json
from pathlib import Path
from typing import Any

from chat_templates import TEMPLATES, tokenizer_for
from tiny_models import make_model


def user(content: str) -> dict[str, Any]:
    return {"role": "user", "content": content}


def assistant(content: str, **further: Any) -> dict[str, Any]:
    return {"role": "assistant", "content": content, **further}


def pairs_in(layout: str, count: int, first: int = 0) -> list[dict[str, Any]]:
    """Pairs of unequal lengths, whose chosen response is the polite one."""
    rows = []
    for number in range(first, first + count):
        prompt = f"Parcel {number} is late{', again' * (number % 4)}. Where is it?"
        chosen, rejected = f"Sorry, we trace {number}.", "No idea" + "!" * (number % 3)
        history = [user("Hello"), assistant("Hi")][: 2 * (number % 2)]
        asked = [*history, user(prompt)]
        layouts = {
            "texts": {"prompt": prompt, "chosen": f" {chosen}", "rejected": f" {rejected}"},
            "whole texts": {"chosen": f"{prompt} {chosen}", "rejected": f"{prompt} {rejected}"},
            "messages": {"prompt": asked, "chosen": [assistant(chosen)], "rejected": [assistant(rejected)]},
            "whole conversations": {"chosen": [*asked, assistant(chosen)], "rejected": [*asked, assistant(rejected)]},
        }
        rows.append(layouts[layout])
    return rows


def write_rows(file: Path, rows: list[dict[str, Any]]) -> str:
    file.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return str(file)


def chat_model(folder: Path, family: str = "llama", template: str = "qwen2_5", seed: int = 0, **changes: Any) -> Path:
    """A random model of two layers, with a token for each byte."""
    tokenizer = tokenizer_for(TEMPLATES[template])
    keys = {"vocab_size": len(tokenizer), "eos_token_id": tokenizer.eos_token_id, "num_hidden_layers": 2}
    keys["pad_token_id"] = None  # transformers gives that embedding no gradient, and token 0 is "!" here
    make_model(folder, family, seed, **keys | changes)
    tokenizer.save_pretrained(folder)
    return folder
