"""Compare two ways to learn from episodes with branches, in turns: as a prefix tree, or each call on its own.

    python tools/bench/prefix_tree.py [--config smollm2_135m_gsm8k] [--episodes 2] [--history 128] [key=value ...]

An episode is eight calls of random tokens that continue one history, which is 80% of each call. The rest is a quarter
given and three quarters sampled. Episodes share nothing. One rank plans the step and makes a whole update, with the
optimizer's step. Prints tokens, CPU seconds, the ratio of each pair, and how far the two gradients are apart.
"""

import argparse
import json
import time

import numpy as np
import torch

from megarl.batch import Credit
from megarl.batches.samples import SelectedSamples
from megarl.config import load_config
from megarl.learner.learner import Learner
from megarl.learner.mesh import Mesh
from megarl.learner.scatter import scatter
from megarl.models.family import read_hf_config
from megarl.types import Prompt, Sample, SampleGroup

CALLS = 8
ONE_RANK = ["learner.world_size=1", "learner.tensor_model_parallel_size=1", "learner.pipeline_model_parallel_size=1"]
STILL = "optim.lr=1.0e-30"  # every update begins at the same weights


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--config", default="smollm2_135m_gsm8k")
    parser.add_argument("--episodes", type=int, default=2)
    parser.add_argument("--history", type=int, default=128, help="tokens that an episode's calls have in common")
    parser.add_argument("--repeats", type=int, default=3, help="pairs of updates")
    parser.add_argument("overrides", nargs="*", metavar="section.key=value")
    options = parser.parse_args()
    config = load_config(options.config, [*ONE_RANK, STILL, *options.overrides])
    mesh = Mesh(config.learner)
    learner = Learner(config, config.recipe, read_hf_config(config.model.path), mesh)
    kept = episodes(options.episodes, options.history, learner.arch.vocab_size)
    seconds: dict[str, list[float]] = {"shared": [], "unshared": []}
    gradients, tokens = {}, {}
    for way in ["shared", *[*seconds] * options.repeats]:
        learner.share_prompts = way == "shared"
        began = time.process_time()
        rank_batch = learner.annotate(scatter(learner, kept))
        for share in learner.updates(rank_batch):
            learner.update(share, step=0)
        if tokens:  # the first warms up
            seconds[way].append(time.process_time() - began)
        gradients[way], tokens[way] = (
            torch.cat([part.flatten() for part in learner.policy.gradients]),
            rank_batch.plan.tokens,
        )
    result = {
        "tokens": tokens | {"distinct": int(kept.lengths.sum())},
        "cpu_seconds": seconds,
        "ratio": [slow / fast for fast, slow in zip(*seconds.values(), strict=True)],
        "gradients_apart": float((gradients["shared"] - gradients["unshared"]).norm() / gradients["unshared"].norm()),
    }
    print(json.dumps(result, indent=2))
    mesh.close()


def episodes(count: int, history: int, vocabulary: int) -> SelectedSamples:
    rng, own, groups = np.random.default_rng(0), history // 4, []
    place = np.tile(np.arange(own), CALLS)  # in its call's own tokens
    parents = np.where(place == 0, history - 1, history + np.arange(len(place)) - 1)
    for number in range(count):
        asked, response = np.split(rng.integers(2, vocabulary, history + len(place), np.int32), [history])
        zeros = np.zeros(len(place), np.int32)
        sample = Sample(0, response, zeros.astype(np.float32), "", "stop", zeros)
        sample.sampled, sample.parents = place >= own // 4, parents.astype(np.int32)
        groups.append(SampleGroup(Prompt(str(number), "", asked, "", ""), [sample]))
    return SelectedSamples(groups, Credit(torch.ones(count, dtype=torch.bool), torch.ones(count).double()))


if __name__ == "__main__":
    main()
