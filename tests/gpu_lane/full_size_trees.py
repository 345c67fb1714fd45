"""What prefix trees take in shipped configs on the emulated GPU, shapes only: the figures of docs/results/work.md.

PYTHONPATH=tests:tests/support python tests/gpu_lane/full_size_trees.py
"""

import json

import full_size
import numpy as np
import torch
import work_table

from megarl.batch import Credit
from megarl.batches.samples import SelectedSamples
from megarl.models.family import read_hf_config
from megarl.runtime.memory import GIB
from megarl.types import Prompt, Sample, SampleGroup


def _kept(groups, responses, prompt, tokens, **fields):
    ids, zeros = np.random.default_rng(0).integers(2, 10**5, prompt + tokens, np.int32), np.zeros(tokens, np.int32)
    samples = [Sample(i, ids[prompt:] + i, zeros.astype("f4"), "", "stop", zeros, **fields) for i in range(responses)]
    kept = [SampleGroup(Prompt(str(i), "", ids[:prompt] + i, "", ""), samples) for i in range(groups)]
    return SelectedSamples(
        kept, Credit(torch.ones(groups * responses, dtype=torch.bool), torch.ones(groups * responses).double())
    )


def _learner(config):
    from megarl.learner.learner import Learner
    from megarl.learner.mesh import Mesh

    full_size.join_alone(0, config.learner.world_size)
    return Learner(config, config.recipe, read_hf_config(config.model.path), Mesh(config.learner))


def _share(learner, kept):
    from megarl.learner import scatter

    rank_batch = scatter.scatter(learner, kept)
    rank_batch.batch.old_logprobs = rank_batch.batch.ref_logprobs = rank_batch.batch.rollout_logprobs
    (share,) = learner.updates(rank_batch)
    return share


def _peaks(config, turns, prompt=1024, tokens=16000):
    """The first half of each turn is sampled, and the history goes on without it."""
    from emulated_gpu.device import native, state

    half, places, learner, peaks = tokens // turns // 2, np.arange(tokens, dtype=np.int32), _learner(config), []
    sampled = (places // half % 2 == 0) | (places == tokens - 1)
    for parents in (None, (prompt + places - 1 - half * (places % (2 * half) == half)).astype(np.int32)):
        share = _share(learner, _kept(1, 1, prompt, tokens, sampled=sampled, parents=parents))
        state.reset()
        learner.update(share, 0)
        peaks.append(native.peak() / GIB)
    return peaks


def episode_peaks(*overrides, turns=50):
    """Return the GiB of an update on 17,024 distinct tokens: without branches, and with one for each turn."""
    with full_size.published_config("qwen3_4b", overrides) as config:
        return full_size.forked(_peaks, config, turns)


def _recurrent_peaks(config):
    from emulated_gpu.device import native, state

    learner, tokens, peaks = _learner(config), config.learner.micro_batch_tokens, {}
    ranks, places = learner.mesh.dp_size, np.arange(tokens - 1024, dtype=np.int32)
    half = len(places) // 40
    sampled = (places // half % 2 == 0) | (places == places[-1])
    parents = (1023 + places - half * (places % (2 * half) == half)).astype(np.int32)
    for name, kept in {
        "unshared": _kept(2 * ranks, 1, 1024, tokens - 1024),
        "long prompt": _kept(2 * ranks, 8, 3 * (tokens // 11), tokens // 11),
        "short prompt": _kept(2 * ranks, 8, 128, (tokens - 128) // 8),
        "20 turns": _kept(2 * ranks, 1, 1024, len(places), sampled=sampled, parents=parents),
    }.items():
        learner.share_prompts = name != "unshared"
        share = _share(learner, kept)
        state.reset()
        learner.update(share, 0)
        peaks[name] = native.peak() / GIB
    return peaks


def recurrent_peaks(name, *overrides, **changes):
    """Return the GiB of updates on full micro-batches of a config with recurrent layers: unshared, and three trees."""
    with full_size.published_config(name, overrides, **changes) as config:
        return full_size.forked(_recurrent_peaks, config)


def _shared_work(config):
    learner = _learner(config)

    def update(micro_batches):
        share = _share(learner, _kept(2 * micro_batches * learner.mesh.dp_size, 8, 4000, 500))
        assert len(share.micro_batches) == micro_batches
        return lambda: learner.update(share, 0)

    return work_table.counted(update)


def long_prompt_ratios():
    """Return FLOPs and bytes against stock Megatron's, for eight responses of 500 tokens to prompts of 4,000."""
    with full_size.published_config("qwen3_4b", ["learner.micro_batch_tokens=20480"]) as config:
        rows = torch.arange(5, dtype=torch.int32) * 4500  # four of its micro-batches for each of megarl's
        sides = {
            "megarl": full_size.forked(_shared_work, config),
            "stock": full_size.forked(work_table.stock_work, config, 0, rows, "native", 4 * work_table.MICRO_BATCHES),
        }
    totals = {side: {kind: sum(own.values()) for kind, own in counts.items()} for side, counts in sides.items()}
    return {kind: work_table.ratio(totals, kind) for kind in ("flop", "bytes")}


if __name__ == "__main__":
    full_size.install()
    print(json.dumps({"GiB": episode_peaks(), "GiB with CP=2": episode_peaks("learner.context_parallel_size=2")}))
    print(json.dumps(long_prompt_ratios()))
    print(json.dumps({name: recurrent_peaks(name) for name in ("qwen3_5_4b", "nemotron_3_nano")}))
