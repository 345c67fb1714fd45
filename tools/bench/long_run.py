"""What a resume, `megarl status` and `megarl report` read of a short and a long run; a week's calculated goodput.

    python tools/bench/long_run.py

The run folders have the sizes of qwen3_235b_a22b's: 2,048 responses of 8,192 tokens a step, and an evaluation every 50
steps. A tenth of the steps are in the journal. Files of one kind are hard links to one, in the page cache.
"""

import argparse
import json
import math
import os
import random
import tempfile
import time
from collections.abc import Callable
from contextlib import redirect_stdout
from functools import partial
from pathlib import Path
from statistics import mean

import numpy as np
import psutil

from megarl.commands.report.command import main as report
from megarl.commands.report.status import read_status
from megarl.config import Config, load_config
from megarl.monitoring.baseline import Baseline
from megarl.monitoring.logger import RunLog
from megarl.rollout.engines.messages import Request, Response
from megarl.rollout.journal import Journal
from megarl.run.attempts import AttemptLog
from megarl.run.resume import check_run_folder

PROMPTS, GROUP, TOKENS, HELD_OUT, EVALUATE_EVERY = 256, 8, 8192, 530, 50
WORDS = "so the sum is then we divide it by three and x + y = \\frac{1}{2} 7 12 wait let me check"
STEP = {"time/step": 400.0, "reward/pass_rate": 0.5} | {f"other/{i}": 1 / 3 for i in range(80)}

WEEK, DAY, CHECKPOINT_BYTES, MODEL_BYTES = 7 * 86400, 86400, 3.3e12, 0.47e12
STEP_SECONDS, ROLLOUT_SHARE, COPY_SECONDS = 430.0, 0.7, 15.0
DETECT_SECONDS, START_SECONDS, OLD_DETECT_SECONDS, OLD_QUEUE_SECONDS = 90.0, 300.0, 25 * 60.0, 30 * 60.0


def write_samples(file: Path, prompts: int) -> Path:
    rng, words = random.Random(0), WORDS.split()
    row = {"set": "math", "prompt": "p", "answer": "1", "extracted": "1", "reward": 1, "finish_reason": "stop"}
    with file.open("w") as opened:
        for i in range(prompts * GROUP):
            own = {"prompt_id": str(i // GROUP), "sample": i % GROUP, "status": ("wrong", "correct")[i % 2]}
            own |= {"tokens": TOKENS, "weight_versions": [0, 0], "response": " ".join(rng.choices(words, k=6500))}
            opened.write(json.dumps(row | own) + "\n")
    return file


def requests(step: int) -> list[Request]:
    return [Request([1], seed, step) for seed in range(PROMPTS * GROUP)]


def write_run(folder: Path, steps: int, training: Path, held_out: Path) -> tuple[Config, int]:
    """Return the config of a run that was killed after so many steps, and the step of its checkpoint."""
    config, start = load_config("quickstart", [f"run.dir={folder}", "run.steps=2000"]), steps - steps // 10
    attempt = AttemptLog(folder, 0, time.time(), resumes=False)
    with RunLog(config, leads=True) as log:
        for step in range(steps + 1):
            is_evaluated = step % EVALUATE_EVERY == 0
            log.step(step, STEP | {"eval/prompts": HELD_OUT, f"eval/avg@{GROUP}": 0.5} if is_evaluated else STEP)
            attempt.step(step, STEP)
            for kind, file in [("step", training)] * bool(step) + [("eval", held_out)] * is_evaluated:
                os.link(file, folder / f"samples/{kind}_{step:06d}.jsonl")
    (checkpoint := folder / f"checkpoints/step_{start:06d}").mkdir(parents=True)
    (checkpoint / "metadata.json").write_text("{}")
    (checkpoint / "state.json").write_text(json.dumps({"step": start}))
    journal = Journal(folder, print, more_steps=math.inf)
    ids, logprobs = np.zeros(TOKENS, np.int32), np.zeros(TOKENS, np.float32)
    for step in (start, steps - 1):
        journal.of(requests(step), GROUP)
        for request in requests(step):
            journal.keep(request, Response(ids, logprobs, "length", np.full(TOKENS, step, np.int32)))
        journal.complete(step)
        for later in range(start + 2, steps) if step == start else ():
            for kind in ("step", "whole"):
                os.link(folder / f"rollouts/{kind}_{start + 1:06d}", folder / f"rollouts/{kind}_{later:06d}")
    return config, start


def resume(config: Config, start: int) -> None:
    """All that rank 0 does with the run folder until it has its first step's responses, except load the checkpoint."""
    check_run_folder(config, "train", resume=True)
    AttemptLog(Path(config.run.dir), start, time.time(), resumes=True)
    with RunLog(config, leads=True, start=start) as log:
        Baseline(config, log.recorded())
        found = Journal(log.folder, print).of(requests(start), GROUP)
    assert len(found) == PROMPTS * GROUP


def measured(work: Callable[[], object]) -> str:
    began, before = time.perf_counter(), psutil.Process().io_counters().read_chars
    work()
    return f"{time.perf_counter() - began:.2f} s, {(psutil.Process().io_counters().read_chars - before) / 1e6:,.1f} MB"


def reading(lengths: list[int]) -> None:
    import megarl.commands.report.page  # noqa: F401  imports aren't measured

    print("| Steps | `status` | `report` | Resume | Metrics file |\n|--:|--:|--:|--:|--:|")
    with tempfile.TemporaryDirectory() as name, open(os.devnull, "w") as nowhere:
        files = write_samples(Path(name, "training"), PROMPTS), write_samples(Path(name, "held_out"), HELD_OUT)
        for steps in lengths:
            with redirect_stdout(nowhere):
                config, start = write_run(folder := Path(name, str(steps)), steps, *files)
                size = (folder / "metrics.jsonl").stat().st_size
                works = partial(read_status, folder), partial(report, [str(folder)], "megarl report")
                cells = [measured(work) for work in (*works, partial(resume, config, start))]
            print(f"| {steps:,} | {' | '.join(cells)} | {size / 1e6:.1f} MB |", flush=True)


def goodput(rate: float, by_time: bool, restart: float, reuses: bool, seed: int) -> float:
    """Play a week with a failure at a random time of each day. `rate`: bytes a second of storage; `restart`: seconds
    from a failure to the next start. A checkpoint is written and then hashed, and is hashed and loaded on resume."""
    rng, write = random.Random(seed), 2 * CHECKPOINT_BYTES / rate
    now, done, saved, journal = 0.0, 0, 0, 0
    for end in [*(DAY * (day + rng.random()) for day in range(7)), WEEK]:
        now += START_SECONDS + MODEL_BYTES / rate + (write if saved else 0)
        done, began, writing = saved, now, None
        while (now := now + STEP_SECONDS * (1 - ROLLOUT_SHARE * (reuses and done < journal))) <= end:
            done += 1
            journal = max(journal, done)
            if writing and (not by_time or began + write <= now):  # without `by_time`, this step waits for it
                if (now := max(now, began + write)) > end:
                    break
                saved, writing = writing, None
            if not writing and (now - began >= 30 * 60 if by_time else done % 50 == 0):
                began = now = now + COPY_SECONDS
                writing = done
        now = end + restart
    return journal * STEP_SECONDS / WEEK


def week() -> None:
    old, new = OLD_DETECT_SECONDS + OLD_QUEUE_SECONDS, DETECT_SECONDS
    cases = {
        "every 50 steps, slow restart, a verdict changes": (False, old, False),
        "every 50 steps, slow restart": (False, old, True),
        "every 30 minutes, slow restart": (True, old, True),
        "every 30 minutes, restart in place": (True, new, True),
    }
    print("| Calculated goodput | 2 GB/s | 10 GB/s |\n|---|--:|--:|")
    for name, case in cases.items():
        shares = (mean(goodput(rate, *case, seed) for seed in range(200)) for rate in (2e9, 10e9))
        print(f"| {name} | {' | '.join(f'{math.floor(1000 * share) / 10}%' for share in shares)} |")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, nargs="+", default=[100, 1000], help="lengths of the runs, at least 30")
    reading(parser.parse_args().steps)
    week()
