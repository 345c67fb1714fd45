"""Make the small base model of the built-in task, which reinforcement learning then improves.

python tools/build_base_model.py build FOLDER CONFIG   # all of it: init, data, `megarl sft CONFIG` to FOLDER/run/hf
python tools/build_base_model.py init FOLDER           # a random Hugging Face model with its tokenizer
python tools/build_base_model.py data FILE.jsonl       # demonstrations: {"prompt": ..., "response": ...} a line
"""

import argparse
import json
import random
import subprocess
import sys
from pathlib import Path

import torch
from transformers import GenerationConfig, Qwen2Config, Qwen2ForCausalLM

from megarl.data.generators import arithmetic

ROWS = 32_000
LEVELS = (1, 1, 1, 2, 2, 3, 4)  # mostly small numbers: the digit sums learned there carry over


def init(folder: Path, seed: int) -> None:
    """Write a random Qwen2 of 0.3M parameters; its heads split over two tensor-parallel ranks."""
    tokenizer = arithmetic.tokenizer()
    special = {"bos_token_id": None, "eos_token_id": tokenizer.eos_token_id, "pad_token_id": tokenizer.pad_token_id}
    config = Qwen2Config(
        vocab_size=len(arithmetic.VOCABULARY),
        hidden_size=128,
        intermediate_size=256,
        num_hidden_layers=2,
        num_attention_heads=4,
        num_key_value_heads=2,
        max_position_embeddings=128,
        initializer_range=0.05,  # 0.02, the usual value, learns this task half as fast at this width
        tie_word_embeddings=False,
        dtype="float32",
        **special,
    )
    torch.manual_seed(seed)
    model = Qwen2ForCausalLM(config)
    model.generation_config = GenerationConfig(do_sample=True, **special)
    model.save_pretrained(folder)
    tokenizer.save_pretrained(folder)


def data(file: Path, rows: int, seed: int) -> None:
    """Write demonstrations of training problems, in random order."""
    rng = random.Random(seed)
    problems = arithmetic.problems(seed, rows, "train", LEVELS)
    rng.shuffle(problems)
    file.parent.mkdir(parents=True, exist_ok=True)
    with file.open("w", encoding="utf-8") as lines:
        for problem in problems:
            row = {"prompt": problem.question, "response": arithmetic.demonstration(problem, rng)}
            lines.write(json.dumps(row) + "\n")


def build(folder: Path, config: Path, rows: int, seed: int) -> None:
    """Run `init` and `data`, then fine-tune with `megarl sft`, which exports the model to folder/run/hf."""
    init(folder / "init", seed)
    data(folder / "demonstrations.jsonl", rows, seed)
    places = {"model.path": "init", "data.train": "demonstrations.jsonl", "run.dir": "run"}
    overrides = [f"{key}={folder / name}" for key, name in places.items()]
    subprocess.run([sys.executable, "-m", "megarl.cli", "sft", str(config), *overrides], check=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    commands = parser.add_subparsers(dest="command", required=True)
    for name, places in {"build": ("folder", "config"), "init": ("folder",), "data": ("file",)}.items():
        command = commands.add_parser(name)
        for place in places:
            command.add_argument(place, type=Path)
        command.add_argument("--seed", type=int, default=0)
        if name != "init":
            command.add_argument("--rows", type=int, default=ROWS)
    options = vars(parser.parse_args())
    {"build": build, "init": init, "data": data}[options.pop("command")](**options)


if __name__ == "__main__":
    main()
