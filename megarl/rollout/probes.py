"""Samples probes: responses of chosen engines under the current weights, whose log-probs the learner checks."""

import asyncio
from collections.abc import Iterable
from dataclasses import replace
from itertools import cycle, islice

from megarl.config import Config
from megarl.data.prompts import PromptSet, stable_hash
from megarl.rollout.engines.messages import Request, Sampling
from megarl.rollout.engines.router import OnResponse
from megarl.rollout.sampler import Sampler, training_sampling
from megarl.types import Prompt, SampleGroup

PROBE_PROMPTS = 8  # the number of prompts in a probe
PROBE_TOKENS = 32  # the length limit of a probe's responses


async def sample_probe(sampler: Sampler, prompts: PromptSet, version: int = 0) -> list[SampleGroup]:
    """Return a group for each of a few random prompts, with one short, ungraded response of every engine."""
    config = sampler.config
    sampling = training_sampling(config)
    sampling = replace(sampling, max_tokens=min(PROBE_TOKENS, sampling.max_tokens))
    probe_prompts = choose_probe_prompts(config, prompts, PROBE_PROMPTS, version)
    return await generate_probe(sampler, probe_prompts, sampling, range(config.rollout.engines), version)


def choose_probe_prompts(config: Config, prompts: PromptSet, count: int, version: int) -> list[Prompt]:
    """Return `count` random prompts for a probe, none that is skipped. If there are too few, they repeat.

    Each weight version gets other prompts, because a large rounding error on one prompt lasts for more than a step.
    """
    skipped = {*config.schedule.skip_prompts, *prompts.skipped}
    chosen = prompts.drawn(count, stable_hash(config.run.seed, "probe", version), skipped)
    return list(islice(cycle(chosen), count))


async def generate_probe(
    sampler: Sampler,
    prompts: list[Prompt],
    sampling: Sampling,
    engines: Iterable[int],
    version: int,
    on_response: OnResponse = lambda place, response: None,
) -> list[SampleGroup]:
    """Return a group for each prompt, with one ungraded response of each of these engines.

    Top-p and top-k are switched off, because any two policies agree where these leave only one token.
    """
    sampling = replace(sampling, top_p=1.0, top_k=0, keeps_support=False, top_logprobs=0)
    requests = []
    for place, prompt in enumerate(prompts):
        seed = stable_hash(sampler.config.run.seed, "probe", version, len(prompts), place)
        requests.append(Request(prompt.token_ids.tolist(), seed, images=prompt.images))
    generating = (sampler.pool.generate(requests, sampling, on_response=on_response, on=engine) for engine in engines)
    responses_by_engine = await asyncio.gather(*generating)
    responses_by_prompt = zip(*responses_by_engine, strict=True)
    return [
        SampleGroup(prompt, [response.as_sample(index) for index, response in enumerate(responses)])
        for prompt, responses in zip(prompts, responses_by_prompt, strict=True)
    ]
