"""megarl rehearse --tune on emulated GPUs, whose engines have planted speeds and faults."""

import re

import emulated_gpu
import pytest
from generated import inputs
from generated.on_gpus import NO_DYNAMO, SMALL_GRAPHS
from planted_speeds import planted
from whole_runs import megarl

pytestmark = [pytest.mark.processes, pytest.mark.full]
# Without a precision or a number of engines.
CONFIG = """
model: {path: models/policy}
data: {train: data/train.jsonl, max_prompt_tokens: 20, chat_template: false}
reward: {name: "user_code:coin"}
schedule: {prompts_per_step: 2, samples_per_prompt: 2}
rollout: {max_response_tokens: 8, max_sequences: 8}
"""


def test_it_picks_the_faster_setting_and_drops_a_crash_and_a_mismatch(emulated, tmp_path):
    inputs.write_inputs(folder := tmp_path / "job", {"+policy": ("qwen3", "wide", "wide_heads")}, tmp_path)
    (folder / "mine.yaml").write_text(CONFIG)
    (folder / "node").mkdir()
    effects = "speculative_config:fast quantization:crash kv_cache_dtype:mismatch"
    variables = emulated_gpu.node(2, folder / "node") | planted(effects, step_seconds=1.5)
    arguments = f"--tune learner.offload=all {NO_DYNAMO} {SMALL_GRAPHS}".split()
    done = megarl("rehearse", "mine.yaml", "run", *arguments, folder=folder, variables=variables, seconds=900)
    said = done.stdout
    print(said)
    assert done.returncode == 0, said + done.stderr
    assert re.search(r"^drafts: [\d,]+ tokens/s, \d\.\d\d per decode step, mismatch 0\.0\d+$", said, re.MULTILINE)
    assert re.search(r"^FP8 weights: dropped: .*a planted crash", said, re.MULTILINE)
    assert re.search(r"^FP8 cache: dropped: .*differ from the learner's by (1|0\.9)", said, re.MULTILINE)
    assert re.search(r"distribution: [\d.]+ times as fast:\nrollout.speculative_tokens=4\n$", said)
    assert not list(folder.glob("run*"))
