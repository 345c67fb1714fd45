"""A rollout that was cut off: what the engines are asked for after the resume, and what comes back."""

from types import SimpleNamespace

import numpy as np
import pytest

from megarl.config import parse_config
from megarl.data.chat.tokenizer import load_tokenizer
from megarl.data.prompts import load_prompts
from megarl.models.family import architecture, read_hf_config
from megarl.models.storage.hugging_face import HuggingFaceFiles
from megarl.models.weights import manifest
from megarl.rollout.journal import Journal
from megarl.rollout.sampler import Sampler, training_sampling

pytestmark = [pytest.mark.full, pytest.mark.processes]
PROMPTS, GROUP = 3, 2
ALL = PROMPTS * GROUP


def config_of(model, staleness=0):
    values = {"model": {"path": str(model)}, "data": {"train": "arithmetic", "max_prompt_tokens": 100}}
    values |= {"rollout": {"max_response_tokens": 8}, "schedule": {"max_staleness": staleness}}
    return parse_config(values | {"recipe": {"name": "grpo", "mismatch": "token_tis"}})


@pytest.fixture(scope="module")
def sampler(qwen2, tmp_path_factory):
    arch, log = architecture(read_hf_config(str(qwen2))), SimpleNamespace(folder=tmp_path_factory.mktemp("run"))
    log.say = print
    with Sampler(config_of(qwen2), load_tokenizer(str(qwen2)), manifest(arch), log) as sampler:
        sampler.pool.update_weights(HuggingFaceFiles(str(qwen2)).tensors(arch), 0)
        yield sampler


@pytest.mark.parametrize(("staleness", "kept", "asked"), [(0, 2, ALL), (0, ALL, 0), (1, 3, ALL - 2)])
def test_a_bitwise_run_samples_an_unfinished_batch_whole_and_others_only_the_rest(
    sampler, qwen2, tmp_path, monkeypatch, staleness, kept, asked
):
    config, batches, generate = config_of(qwen2, staleness), [], sampler.pool.generate
    prompts = load_prompts(config.data, "train", load_tokenizer(str(qwen2))).prompts[:PROMPTS]

    async def recorded(requests, *arguments):
        batches.append((requests, responses := await generate(requests, *arguments)))
        return responses

    def sample(run):
        monkeypatch.setattr(sampler, "journal", Journal(run, print))
        groups = sampler.pool.run(sampler.sample(prompts, GROUP, training_sampling(config), ("test",), step=0))
        return np.concatenate([sample.rollout_logprobs for group in groups for sample in group.samples])

    monkeypatch.setattr(sampler.pool, "generate", recorded)
    monkeypatch.setattr(sampler, "config", config)
    whole = sample(tmp_path / "whole")
    ((requests, responses),) = batches
    journal = Journal(tmp_path / "killed", print)
    journal.of(requests, GROUP)
    for request, response in zip(requests[:kept], responses, strict=False):
        journal.keep(request, response)

    resumed = sample(tmp_path / "killed")
    assert batches[1][0] == requests[ALL - asked :]
    assert resumed == pytest.approx(whole, abs=1e-5 if staleness else 0)
