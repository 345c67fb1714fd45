"""Samples from a model on an emulated GPU, before and after a sleep: drafting.py MODEL OUT SEED DRAFTS [rejecting]

`rejecting` plants a bias: every draft is rejected, whatever the policy says.
"""

import asyncio
import json
import sys
from pathlib import Path

from megarl.config import load_config
from megarl.models.family import architecture, read_hf_config
from megarl.models.storage.hugging_face import HuggingFaceFiles
from megarl.rollout.engines import options, supervisor
from megarl.rollout.engines.adapters import policy_manifest
from megarl.rollout.engines.messages import Request, Sampling
from megarl.rollout.engines.pool import RolloutPool

RESPONSES, TOKENS, TEMPERATURE = 16, 64, 0.8
PROMPTS = [[2 + i, 3 + i % 5, 4] for i in range(RESPONSES)]


def rejecting_all(arguments):
    drafts = arguments["speculative_config"]
    rates = [0.0] * drafts["num_speculative_tokens"]
    drafts |= {"rejection_sample_method": "synthetic", "synthetic_acceptance_rates": rates}
    return arguments


async def beside_a_short_one(pool, requests):
    own, short = (Sampling(TEMPERATURE, 1.0, 0, tokens, ignore_eos=True) for tokens in (TOKENS, 6))
    return (await asyncio.gather(pool.generate(requests, own), pool.generate(requests[:1], short)))[0]


def main(model, out, seed, drafts, rejecting=None):
    settings = f"model.path={model} rollout.speculative_tokens={drafts} rollout.max_response_tokens={TOKENS}"
    settings += f" rollout.max_sequences={RESPONSES + 1} rollout.engines=1 rollout.enforce_eager=true"
    config = load_config("quickstart", f"{settings} rollout.vllm.max_num_batched_tokens=128".split())
    arch, unbiased, rounds = architecture(read_hf_config(model)), supervisor.engine_options, []
    if rejecting:
        supervisor.engine_options = lambda *given: rejecting_all(unbiased(*given))
    # The first steps have a sequence more, and no drafts.
    options.draft_schedule = lambda *_: [(1, RESPONSES, int(drafts)), (RESPONSES + 1, RESPONSES + 1, 0)]
    with RolloutPool(config, Path(out).parent, policy_manifest(config, arch)) as pool:
        pool.wait_ready()
        for version in range(2):
            pool.sleep()
            pool.update_weights(HuggingFaceFiles(model).tensors(arch), version)
            pool.wake()
            requests = [Request(ids, int(seed) * 1000 + version * 100 + i) for i, ids in enumerate(PROMPTS)]
            responses = pool.run(beside_a_short_one(pool, requests))
            pool.verify()
            rounds.append(
                {name: [getattr(one, name).tolist() for one in responses] for name in ("token_ids", "logprobs")}
            )
            rounds[-1] |= pool.take_metrics()
    Path(out).write_text(json.dumps(rounds))


if __name__ == "__main__":
    main(*sys.argv[1:])
