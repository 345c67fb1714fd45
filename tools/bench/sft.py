"""Time sft against transformers and TRL, in CPU seconds on one thread, with the two sides taking turns.

    python tools/bench/sft.py rows                         # a step's data, beside a masked apply_chat_template per row
    PYTHONPATH=.venv/trl python tools/bench/sft.py step    # a whole step, beside SFTTrainer's (`make trl`)

megarl's step includes reading and tokenising its rows. SFTTrainer does that beforehand, which isn't counted.
"""

import argparse
import json
import os
import random
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

os.environ |= {"TOKENIZERS_PARALLELISM": "false", "OMP_NUM_THREADS": "1", "HF_HUB_DISABLE_TELEMETRY": "1"}

from megarl.batch import build_demonstration_batch
from megarl.config import Config, parse_config
from megarl.data.chat.tokenizer import load_tokenizer
from megarl.data.sft.demonstrations import Demonstrations
from megarl.run.models import with_models

WORDS = ["run", "the", "tests", "and", "read", "that", "file", "again", "then", "fix", "its", "last", "line"]
MASKED = (  # ChatML, with the tags that transformers needs for a mask
    "{% for m in messages %}{{ '<|im_start|>' + m.role + '\n' }}{% if m.role == 'assistant' %}{% generation %}"
    "{{ m.content + '<|im_end|>' }}{% endgeneration %}{% else %}{{ m.content + '<|im_end|>' }}{% endif %}{{ '\n' }}"
    "{% endfor %}{% if add_generation_prompt %}{{ '<|im_start|>assistant\n' }}{% endif %}"
)


def drawn(rows: int, turns: int, words: int) -> list[dict[str, Any]]:
    """Return conversations whose messages have this many words on average."""
    rng = random.Random(0)

    def message(role: str) -> dict[str, str]:
        return {"role": role, "content": " ".join(rng.choices(WORDS, k=rng.randint(words // 2, words * 3 // 2)))}

    return [{"messages": [*map(message, ["system", *["user", "assistant"] * turns])]} for _ in range(rows)]


def config_of(model: str, folder: Path, rows: list[dict[str, Any]], per_step: int) -> Config:
    (folder / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    values = {
        "model": {"path": model, "precision": "fp32"},
        "data": {"train": str(folder / "rows.jsonl"), "chat_template": True, "shuffle": False},
        "schedule": {"prompts_per_step": per_step},
        "optim": {"lr": 1e-5, "weight_decay": 0.0, "beta2": 0.999, "eps": 1e-8},
        "rollout": {"max_response_tokens": 2048},
        "learner": {"micro_batch_tokens": 2**17},
    }
    values["data"]["max_prompt_tokens"] = 100_000  # type: ignore[index]
    return with_models(parse_config(values))


def timed(work: Callable[[], Any]) -> tuple[float, Any]:
    began, result = time.process_time(), work()
    return time.process_time() - began, result


def time_rows(options: argparse.Namespace, folder: Path, turns: int, words: int) -> dict[str, Any]:
    rows = drawn(max(200 // turns, 2), turns, words)
    config = config_of(options.model, folder, rows, len(rows))
    tokenizer = load_tokenizer(config.model.path)
    demonstrations = Demonstrations(config, tokenizer)
    masked = partial(tokenizer.apply_chat_template, chat_template=MASKED, return_assistant_tokens_mask=True)
    ours, theirs = [], []
    for _ in range(options.repeats):
        ours.append(timed(lambda: demonstrations.at_step(0)))
        theirs.append(timed(lambda: [masked(row["messages"], return_dict=True) for row in rows]))
    for parts, encoded in zip(ours[0][1], theirs[0][1], strict=True):  # its last token is the line break behind a turn
        assert [token for part in parts for token in part] == encoded["input_ids"][:-1]
        assert [i % 2 for i, part in enumerate(parts) for _ in part] == encoded["assistant_masks"][:-1]
    megarl, transformers = (1e3 * median(seconds for seconds, _ in side) / len(rows) for side in (ours, theirs))
    return {"megarl ms/row": megarl, "transformers ms/row": transformers, "time ratio": megarl / transformers}


def time_steps(options: argparse.Namespace, folder: Path, mesh: Any, turns: int, words: int) -> dict[str, Any]:
    from datasets import Dataset
    from transformers import TrainerCallback
    from trl import SFTConfig, SFTTrainer

    from megarl.learner.learner import Learner
    from megarl.learner.scatter import scatter
    from megarl.models.family import read_hf_config
    from megarl.recipes.published import SFT

    per_step, steps = 8 if turns == 1 else 1, options.repeats + 1  # the first step warms up
    rows = drawn(per_step * steps, turns, words)
    config = config_of(options.model, folder, rows, per_step)
    path, tokenizer = config.model.path, load_tokenizer(config.model.path)
    demonstrations, learner = Demonstrations(config, tokenizer), Learner(config, SFT, read_hf_config(path), mesh)
    ours, theirs = list[tuple[float, float]](), list[float]()

    def step() -> float:
        batch = build_demonstration_batch(demonstrations.at_step(len(ours)))
        (share,) = learner.updates(scatter(learner, batch))
        return learner.update(share, len(ours)).loss

    class TakeTurns(TrainerCallback):
        def on_step_begin(self, *_: Any, **__: Any) -> None:
            self.began = time.process_time()

        def on_step_end(self, *_: Any, **__: Any) -> None:
            theirs.append(time.process_time() - self.began)
            ours.append(timed(step))

    settings = {"learning_rate": 1e-5, "lr_scheduler_type": "constant", "max_steps": steps, "logging_steps": 1}
    settings |= {"per_device_train_batch_size": per_step, "train_sampling_strategy": "sequential", "max_length": None}
    settings |= {"use_cpu": True, "bf16": False, "gradient_checkpointing": False, "assistant_only_loss": True}
    settings |= {"report_to": "none", "save_strategy": "no", "disable_tqdm": True, **json.loads(options.trl)}
    (masking := load_tokenizer(path)).chat_template = MASKED
    arguments = SFTConfig(str(folder), model_init_kwargs={"dtype": "float32"}, **settings)
    trainer = SFTTrainer(path, arguments, train_dataset=Dataset.from_list(rows), processing_class=masking)
    trainer.add_callback(TakeTurns())
    trainer.train()
    losses = [row["loss"] for row in trainer.state.log_history if "loss" in row]
    difference = max(abs(loss - other) for (_, loss), other in zip(ours, losses, strict=True))
    megarl, trl = sum(seconds for seconds, _ in ours[1:]) / options.repeats, sum(theirs[1:]) / options.repeats
    return {"megarl s/step": megarl, "TRL s/step": trl, "speed ratio": trl / megarl, "loss difference": difference}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", choices=["rows", "step"])
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="one with ChatML's template")
    parser.add_argument("--turns", type=int, nargs="+", help="default: 1 10 30 100 for rows, 1 30 for a step")
    parser.add_argument("--words", type=int, help="of a message; default: 150 for rows; for a step 24, or 4 in a chat")
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--trl", default="{}", help="further arguments of SFTConfig, as JSON")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        if options.what == "rows":
            measure, all_turns = partial(time_rows, options, Path(folder)), [1, 10, 30, 100]
        else:
            from megarl.config import LearnerConfig
            from megarl.learner.mesh import Mesh

            measure, all_turns = partial(time_steps, options, Path(folder), Mesh(LearnerConfig())), [1, 30]
        for turns in options.turns or all_turns:
            words = options.words or (150 if options.what == "rows" else 24 if turns == 1 else 4)
            print(json.dumps({"turns": turns, "words": words} | measure(turns, words)), flush=True)


if __name__ == "__main__":
    main()
