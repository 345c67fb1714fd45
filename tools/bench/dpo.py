"""Time DPO against TRL's DPOTrainer on the same pairs, in CPU seconds on one thread (`make trl` installs TRL).

    python tools/bench/dpo.py --prompt-words 200 --response-words 20 [--rows 10000] [--trl '{"KEY": VALUE}']

Each side runs in a process of its own. A step includes its share of the reference's pass, whenever a side makes that.
The start is all else between the imports and the first step: reading and checking the rows, and loading the model.
"""

import argparse
import json
import os
import random
import resource
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any

TRL_FOLDER = Path(sys.prefix, "trl")
WORDS = ["run", "the", "tests", "and", "read", "that", "file", "again", "then", "fix", "its", "last", "line"]
LR, BETA = 1e-6, 0.1


@dataclass
class Clock:
    """CPU seconds of this process."""

    began: float = field(default_factory=time.process_time)
    reference: float = 0.0  # of a pass before the first step
    marks: list[float] = field(default_factory=list)  # the first step's start, and each step's end

    def mark(self) -> None:
        self.marks.append(time.process_time())

    def result(self, losses: list[float]) -> dict[str, Any]:
        _, *warm = (end - start for start, end in pairwise(self.marks))
        return {
            "step_seconds": median(warm) + self.reference / len(losses),
            "start_seconds": self.marks[0] - self.began - self.reference,
            "peak_gib": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 2**20,
            "losses": losses,
        }


def write_pairs(file: Path, options: argparse.Namespace) -> None:
    rng = random.Random(0)

    def message(role: str, words: int) -> list[dict[str, str]]:
        count = rng.randint(words * 3 // 4, words * 5 // 4)
        return [{"role": role, "content": " ".join(rng.choices(WORDS, k=count))}]

    with file.open("w") as lines:
        for _ in range(options.rows or options.steps * options.pairs):
            responses = {name: message("assistant", options.response_words) for name in ("chosen", "rejected")}
            print(json.dumps({"prompt": message("user", options.prompt_words), **responses}), file=lines)


def run_megarl(options: argparse.Namespace) -> None:
    from megarl.config import parse_config
    from megarl.loop.offline import fit
    from megarl.loop.preferences import Preferences, dpo_recipe
    from megarl.loop.start import run_as_rank
    from megarl.run.metrics_file import read_metrics

    clock = Clock()

    class Timed(Preferences):
        def prepare(self, *rows: Any) -> Any:
            began = time.process_time()
            metrics = super().prepare(*rows)
            clock.reference = time.process_time() - began
            clock.mark()
            return metrics

        def step_metrics(self, updates: Any) -> Any:
            clock.mark()
            if len(clock.marks) > options.steps:  # neither side saves a checkpoint
                losses = [row["optim/loss"] for row in read_metrics(options.folder / "run")]
                finish(options, clock.result([*losses, updates[0].loss]))
            return super().step_metrics(updates)

    config = {
        "run": {"dir": str(options.folder / "run"), "steps": options.steps},
        "model": {"path": options.model, "precision": "fp32"},
        "data": {"train": str(options.folder / "pairs.jsonl"), "shuffle": False},
        "schedule": {"prompts_per_step": options.pairs},
        "optim": {"lr": LR, "weight_decay": 0.0, "beta2": 0.999, "eps": 1e-8},
        "dpo": {"beta": BETA},
        "learner": {"cpu_threads": 1},
    }
    run_as_rank(
        lambda given, *rest: fit(given, *rest, dpo_recipe(given), Timed), parse_config(config), "dpo", False, None
    )


def run_trl(options: argparse.Namespace) -> None:
    sys.path.insert(0, str(TRL_FOLDER))
    from datasets import Dataset
    from transformers import TrainerCallback
    from trl import DPOConfig, DPOTrainer

    clock = Clock()

    class Timed(DPOTrainer):
        def _precompute_ref_logps(self, *arguments: Any, **keywords: Any) -> Any:
            began = time.process_time()
            scored = super()._precompute_ref_logps(*arguments, **keywords)
            clock.reference += time.process_time() - began
            return scored

    class Marks(TrainerCallback):
        def on_train_begin(self, *_: Any, **__: Any) -> None:
            clock.mark()

        def on_step_end(self, *_: Any, **__: Any) -> None:
            clock.mark()

    settings = {"learning_rate": LR, "beta": BETA, "lr_scheduler_type": "constant", "max_steps": options.steps}
    settings |= {"per_device_train_batch_size": 1, "gradient_accumulation_steps": options.pairs, "max_length": None}
    settings |= {"use_cpu": True, "bf16": False, "gradient_checkpointing": False, "logging_steps": 1}
    settings |= {"train_sampling_strategy": "sequential", "report_to": "none", "save_strategy": "no"}
    settings |= json.loads(options.trl)
    arguments = DPOConfig(str(options.folder / "trl"), model_init_kwargs={"dtype": "float32"}, **settings)
    rows = Dataset.from_json(str(options.folder / "pairs.jsonl"), cache_dir=str(options.folder / "cache"))
    trainer = Timed(options.model, args=arguments, train_dataset=rows, callbacks=[Marks()])
    trainer.train()
    finish(options, clock.result([row["loss"] for row in trainer.state.log_history if "loss" in row]))


def finish(options: argparse.Namespace, result: dict[str, Any]) -> None:
    (options.folder / f"{options.side}.json").write_text(json.dumps(result))
    os._exit(0)


def measured(side: str, folder: Path) -> dict[str, Any]:
    variables = {"OMP_NUM_THREADS": "1", "TOKENIZERS_PARALLELISM": "false", "HF_HUB_DISABLE_TELEMETRY": "1"}
    command = [sys.executable, "-P", __file__, *sys.argv[1:], f"--side={side}", f"--folder={folder}"]
    subprocess.run(command, env=os.environ | variables, stdout=sys.stderr, check=True)
    return json.loads((folder / f"{side}.json").read_text())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--prompt-words", type=int, default=200, help="on average; a word is a token")
    parser.add_argument("--response-words", type=int, default=20)
    parser.add_argument("--pairs", type=int, default=2, help="of a step")
    parser.add_argument("--steps", type=int, default=4, help="the first warms up")
    parser.add_argument("--rows", type=int, help="of the file; default: those of the steps")
    parser.add_argument("--trl", default="{}", help="further arguments of DPOConfig, as JSON")
    parser.add_argument("--only", choices=["megarl", "trl"], help="run one side")
    parser.add_argument("--side", help=argparse.SUPPRESS)
    parser.add_argument("--folder", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.side:
        return run_megarl(options) if options.side == "megarl" else run_trl(options)
    with tempfile.TemporaryDirectory() as folder:
        write_pairs(Path(folder, "pairs.jsonl"), options)
        sides = [options.only] if options.only else ["megarl", "trl"]
        print(json.dumps({side: measured(side, Path(folder)) for side in sides}))


if __name__ == "__main__":
    main()
