"""Run folders as training leaves them, written by its own log, with samples and metrics made up by the test."""

import numpy as np

from megarl.config import parse_config
from megarl.monitoring.logger import RunLog
from megarl.monitoring.metrics import evaluation_metrics
from megarl.samples.table import as_line, stored_samples
from megarl.types import Prompt, RewardStatus, Rollout, Sample, SampleGroup

K = 4
STEP = {"time/step": 2.0, "samples/generated": 16, "tokens/generated": 100, "reward/pass_rate": 0.5}


def make_group(name, right, version, text):
    """A problem of which the first `right` of K samples are right; `text` holds each answer."""
    prompt = Prompt(name, f"What is {name}?", np.arange(3, dtype=np.int32), "1", name.partition("/")[0])
    samples = []
    for i in range(K):
        status = RewardStatus.CORRECT if i < right else RewardStatus.WRONG
        ids, logprobs, versions = np.zeros(5 + i, np.int32), np.zeros(5 + i, np.float32), np.full(5 + i, version)
        samples.append(Sample(i, ids, logprobs, text.format(int(i < right)), "stop", versions, status=status))
    return SampleGroup(prompt, samples)


def write_evaluation(folder, groups):
    """The folder of a `megarl eval` with these samples."""
    folder.mkdir(exist_ok=True)
    (folder / "problems.jsonl").write_text("".join(map(as_line, stored_samples(groups, "eval", None))))
    (folder / "inputs.json").touch()
    return folder


def record(folder, steps=3, evaluated=(0, 3), sets=("test",), text="It is {}.", prompts=4, settings=None, **metrics):
    """A run; held out, `step` of the K answers to a problem are right, but none to the first of a set.

    `metrics`: what every training step has beside STEP; a function gets the step.
    """
    config = {"run": {"dir": str(folder)}, "model": {"path": "built-in"}, "data": {"train": "arithmetic"}}
    with RunLog(parse_config(config | (settings or {})), leads=True) as log:
        for step in range(steps + 1):
            row, rollout = {}, None
            if step:
                rollout = Rollout([make_group(f"train/{step}.{i}", i % K, step - 1, text) for i in range(prompts)])
                row = STEP | {name: value(step) if callable(value) else value for name, value in metrics.items()}
            if step in evaluated:
                right = [min(step, K) * (i > 0) for i in range(prompts)]
                groups = [make_group(f"{one}/{i}", right[i], step, text) for one in sets for i in range(prompts)]
                log.samples("eval", step, groups)
                row |= evaluation_metrics(groups)
            if row:
                log.step(step, row, rollout)
    return folder
