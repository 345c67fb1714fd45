"""Routes as vLLM's V2 model runner captures them, against those of transformers; and a whole run that replays them."""

import contextlib
import os
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import torch
from small_runs import rows_of, write_config

from megarl.config import parse_config
from megarl.data.chat.tokenizer import load_tokenizer
from megarl.data.prompts import load_prompts
from megarl.models.family import architecture, read_hf_config
from megarl.models.storage.hugging_face import HuggingFaceFiles
from megarl.models.weights import manifest
from megarl.rollout.engines.messages import Request, Sampling
from megarl.rollout.sampler import Sampler

pytestmark = [pytest.mark.full, pytest.mark.processes]

SAMPLING = Sampling(1.0, 1.0, 0, 24)
SMALL = {"max_num_batched_tokens": 512, "block_size": 32, "num_gpu_blocks_override": 9}
ENVIRONMENT = """
async def play(episode):
    await episode.generate(max_tokens=3)
    episode.say(" 1 + 2 =")
    await episode.generate(max_tokens=3)
    episode.say(" 3")
    return 1.0
"""


@pytest.fixture(scope="module", autouse=True)
def v2_runner():
    site = Path(__file__).parents[1] / "support/v2_runner"
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", os.pathsep.join(filter(None, [str(site), os.environ.get("PYTHONPATH")])))
        patch.setenv("VLLM_USE_V2_MODEL_RUNNER", "1")
        yield


class Log:
    say = staticmethod(print)

    def __init__(self, folder):
        self.folder = folder


@pytest.fixture(scope="module")
def sampler(glm4_moe, tmp_path_factory):
    """Of a model whose first layer has no experts."""
    folder = tmp_path_factory.mktemp("routes")
    (folder / "turns.py").write_text(ENVIRONMENT)
    rollout = {"routing_replay": True, "max_response_tokens": 24, "max_sequences": 4, "vllm": SMALL}
    config = parse_config(
        {
            "model": {"path": str(glm4_moe)},
            "data": {"train": "arithmetic", "max_prompt_tokens": 100},
            "environment": {"name": "turns:play"},
            "rollout": rollout,
        }
    )
    arch, tokenizer = architecture(read_hf_config(str(glm4_moe))), load_tokenizer(str(glm4_moe))
    with (
        contextlib.chdir(folder),
        Sampler(config, tokenizer, manifest(arch), Log(folder)) as sampler,
    ):
        sampler.pool.update_weights(HuggingFaceFiles(str(glm4_moe)).tensors(arch), 0)
        yield sampler


@pytest.fixture(scope="module")
def check(glm4_moe):
    from transformers import AutoModelForCausalLM

    model, chosen = AutoModelForCausalLM.from_pretrained(glm4_moe, dtype=torch.float32), []
    for layer in model.model.layers[1:]:
        layer.mlp.gate.register_forward_hook(lambda _, __, output: chosen.append(output[2]))

    def check(prompt, response, routes):
        """Assert that these are the routes of the first tokens; return the log-probs of the response."""
        chosen.clear()
        ids = torch.tensor([[*prompt, *response]])
        logits = model(ids).logits[0, len(prompt) - 1 : -1].detach()
        expected = torch.stack(chosen, 1)[: len(routes)].sort().values
        assert np.array_equal(np.sort(routes[:, 1:]), expected)
        return logits.log_softmax(-1).gather(-1, ids[0, len(prompt) :, None])[:, 0].numpy()

    return check


def test_routes_are_right_for_cached_prompts_and_preempted_responses(sampler, check):
    prompts = np.random.default_rng(0).integers(2, 50, (4, 60)).tolist()
    requests = [Request(prompt, seed, step=0) for seed, prompt in enumerate([*prompts, prompts[-1], prompts[-1]])]
    sampler.pool.take_metrics()
    responses = sampler.pool.run(sampler.pool.generate(requests, SAMPLING))
    for request, response in zip(requests, responses, strict=True):
        assert len(response.routes) == 60 + len(response.token_ids) - 1
        assert np.allclose(check(request.prompt_ids, response.token_ids, response.routes), response.logprobs, atol=1e-4)
    metrics = sampler.pool.take_metrics()
    assert metrics["engines/preemptions"] and metrics["engines/prefix_cache_hit_rate"]
    (alone,) = sampler.pool.run(sampler.pool.generate([Request(prompts[0], seed=0)], SAMPLING))
    assert np.array_equal(alone.token_ids, responses[0].token_ids), "a seed decides the tokens, whatever the batch"
    assert alone.routes is None, "no training step asked for it"


def test_an_episode_has_the_routes_of_all_tokens_up_to_its_last_turn(sampler, check):
    prompts = load_prompts(sampler.config.data, "train", load_tokenizer(sampler.config.model.path)).prompts[:2]
    for group in sampler.pool.run(sampler.sample(prompts, 2, SAMPLING, ("step", 1), step=1)):
        for sample in group.samples:
            assert len(sample.routes) == len(group.prompt.token_ids) + np.flatnonzero(sample.sampled)[-1]
            check(group.prompt.token_ids, sample.response_ids, sample.routes)
        assert max(sample.turns for sample in group.samples) == 2


def test_a_run_with_pipeline_stages_learns_with_the_engines_routes(qwen3_moe, tmp_path):
    """Wrong routes, such as another stage's or a neighbouring token's, would exceed fp32's limit of the mismatch."""
    sections = {
        "data": {"train": "arithmetic", "max_prompt_tokens": 16},
        "recipe": {"name": "reinforce"},
        "learner": {"world_size": 2, "pipeline_model_parallel_size": 2},
        "schedule": {"prompts_per_step": 2, "samples_per_prompt": 2},
        "rollout": {"routing_replay": True, "max_response_tokens": 6, "max_sequences": 4, "vllm": SMALL},
    }
    config = write_config(tmp_path, qwen3_moe, 2, **sections)
    command = [sys.executable, "-m", "megarl.cli", "train", str(config), f"run.dir={tmp_path / 'run'}"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]
    rows = rows_of(tmp_path / "run/metrics.jsonl")
    assert len(rows) == 2 and all(row["mismatch/probe"] < 1e-4 and row["engines/kv_cache_max"] > 0 for row in rows)
