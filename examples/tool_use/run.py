"""Teach a tiny model to call a tool: SFT, then GRPO with the tool and without it, and a table of held-out accuracy.

    python examples/tool_use/run.py [--seeds 0 1 2]

The task is to add three-digit numbers. A quarter of the demonstrations call the tool. All seeds share the warm start.
The same command continues after an interruption.
"""

import argparse
import json
import os
import random
import subprocess
import sys
from collections import Counter
from pathlib import Path
from typing import Any

import numpy as np

from megarl.config import load_config
from megarl.runtime.files import write_whole
from megarl.study.statistics import difference, interval

HERE, FOLDER = Path("examples/tool_use"), Path("runs/tool_use")
SIZES = {"test": 256, "train": 2048, "demonstrations": 25_600}
CONTROL = ["<|system|>", "<|user|>", "<|assistant|>", "<|tool|>"]
WORDS = ["<tool_call>", "</tool_call>", '{"name": "', "add", '", "arguments": ', '{"a": ', ', "b": ', "\\boxed{"]
TEMPLATE = (
    "{% if tools %}<|system|>{% for t in tools %}{{ t.function.name }}{% endfor %}<|end|>{% endif %}"
    "{% for m in messages %}<|{{ m.role }}|>{{ m.content or '' }}{% for c in m.tool_calls or [] %}"
    '<tool_call>{"name": "{{ c.function.name }}", "arguments": {{ c.function.arguments | tojson }}}</tool_call>'
    "{% endfor %}<|end|>{% endfor %}{% if add_generation_prompt %}<|assistant|>{% endif %}"
)


def write_model(folder: Path, words: list[str] = WORDS, positions: int = 128) -> None:
    """Write a random Qwen2 of the built-in model's shape, with a byte-level tokenizer and Hermes-style tool calls."""
    import torch
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers
    from transformers import PreTrainedTokenizerFast, Qwen2Config, Qwen2ForCausalLM

    backend = Tokenizer(models.BPE({c: i for i, c in enumerate(sorted(pre_tokenizers.ByteLevel.alphabet()))}, []))
    backend.pre_tokenizer, backend.decoder = pre_tokenizers.ByteLevel(add_prefix_space=False), decoders.ByteLevel()
    backend.add_tokens(CONTROL + words)
    special = {"eos_token": "<|end|>", "pad_token": "<|endoftext|>"}
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=backend, chat_template=TEMPLATE, **special)
    config = Qwen2Config(
        vocab_size=288,
        hidden_size=128,
        intermediate_size=256,
        num_hidden_layers=2,
        num_attention_heads=4,
        num_key_value_heads=2,
        max_position_embeddings=positions,
        initializer_range=0.05,
        eos_token_id=tokenizer.eos_token_id,
    )
    torch.manual_seed(0)
    Qwen2ForCausalLM(config).save_pretrained(folder)
    tokenizer.save_pretrained(folder)


def demonstration(a: int, b: int, index: int) -> dict[str, Any]:
    """Three of four offer the tool, and one of those three calls it."""
    messages: list[dict[str, Any]] = [{"role": "user", "content": f"{a}+{b}"}]
    if index % 4 == 0:
        call = {"type": "function", "function": {"name": "add", "arguments": {"a": a, "b": b}}}
        messages += [{"role": "assistant", "content": "", "tool_calls": [call]}]
        messages += [{"role": "tool", "content": str(a + b)}]
    messages.append({"role": "assistant", "content": f"\\boxed{{{a + b}}}"})
    return {"messages": messages, "tools": [{"type": "function", "function": {"name": "add"}}] * (index % 4 < 3)}


def rows() -> dict[str, list[dict[str, Any]]]:
    """Return the rows of each file. No two have the same numbers, in either order."""
    rng, pairs = random.Random(0), [(a, b) for a in range(100, 1000) for b in range(a, 1000)]
    rng.shuffle(pairs)
    drawn = {name: [rng.sample(pairs.pop(), 2) for _ in range(size)] for name, size in SIZES.items()}
    shown = [demonstration(a, b, i) for i, (a, b) in enumerate(drawn.pop("demonstrations"))]
    asked = {name: [{"question": f"{a}+{b}", "answer": str(a + b)} for a, b in own] for name, own in drawn.items()}
    return asked | {"demonstrations": shown}


def megarl(*arguments: object) -> None:
    if code := subprocess.run([sys.executable, "-m", "megarl", *map(str, arguments), "--resume"]).returncode:
        sys.exit(code)


def measured(file: Path) -> dict[str, float]:
    samples = [json.loads(line) for line in file.read_text().splitlines()]
    return {
        "accuracy": float(np.mean([sample["status"] == "correct" for sample in samples])),
        "calls": float(np.mean(["<|tool|>" in sample["response"] for sample in samples])),
    }


def baselines(data: dict[str, list[dict[str, Any]]]) -> dict[str, float]:
    """Return the held-out accuracy of answers that take no addition."""
    ((commonest, _),) = Counter(row["answer"] for row in data["train"]).most_common(1)
    answers = [row["answer"] for row in data["test"]]
    return {
        "the commonest training answer": answers.count(commonest) / len(answers),
        "a random sum from 200 to 1998 (calculated)": 1 / 1799,
    }


def table(results: dict[str, Any]) -> str:
    lines, scores = ["| | Held-out accuracy | Responses that call the tool |", "|---|--:|--:|"], {}
    for name, seeds in results["models"].items():
        scores[name] = np.array([[seed["accuracy"]] for seed in seeds])
        calls = np.mean([seed["calls"] for seed in seeds])
        lines.append(f"| {name} | {interval(scores[name]).shown('{:.3f}')} | {calls:.0%} |")
    lines += [f"| {name} | {score:.3f} | |" for name, score in results["baselines"].items()]
    for other in ("SFT + RL, no tool", "SFT, tool"):
        gain = difference(scores["SFT + RL, tool"], scores[other], paired=True)
        lines.append(f"| (SFT + RL, tool) minus ({other}) | {gain.shown('{:+.3f}')} | |")
    return "\n".join(lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2])
    parser.add_argument("--prepare", action="store_true", help="only write the random model and the data")
    options = parser.parse_args()
    seeds = sorted(set(options.seeds))
    os.chdir(Path(__file__).resolve().parents[2])
    data, steps = rows(), load_config(HERE / "rl.yaml").run.steps
    if not (FOLDER / "demonstrations.jsonl").exists():  # it is written last
        write_model(FOLDER / "random")
        for name, own in data.items():
            write_whole(FOLDER / f"{name}.jsonl", "".join(json.dumps(row) + "\n" for row in own))
    if options.prepare:
        return
    megarl("sft", HERE / "sft.yaml")
    models: dict[str, list[dict[str, float]]] = {}
    for seed in seeds:
        for arm, overrides in {"tool": [], "no tool": ["environment.tools=[]"]}.items():
            run = FOLDER / f"{arm.replace(' ', '_')}_{seed}"
            megarl("train", HERE / "rl.yaml", f"run.dir={run}", f"run.seed={seed}", *overrides)
            for stage, step in {"SFT": 0, "SFT + RL": steps}.items():
                models.setdefault(f"{stage}, {arm}", []).append(measured(run / f"samples/eval_{step:06d}.jsonl"))
    results = {"seeds": seeds, "steps": steps, "models": models, "baselines": baselines(data)}
    write_whole(FOLDER / "results.json", json.dumps(results, indent=1) + "\n")
    print(f"Means over seeds, with 95% intervals:\n\n{table(results)}")


if __name__ == "__main__":
    main()
