"""What the planner charges for a mismatch correction, and for the top log-probs of score centering."""

import pytest
from test_step_time import loaded, parts

from megarl.planner.activations import activations
from megarl.planner.disk import journal_bytes
from megarl.planner.gpus import GPUS
from megarl.planner.host_memory import host_gib
from megarl.planner.memory import budget
from megarl.planner.step_time import SCATTER, Lengths, compute_seconds
from megarl.runtime.memory import GIB

STEP = ["recipe=grpo", "run.track_kl=false", "schedule.prompts_per_step=64", "schedule.samples_per_prompt=8"]
ONE_UPDATE, CENTERED = "schedule.minibatch_prompts=null", "recipe.score_centering=true"
LENGTHS, TOP_BYTES = Lengths(100, 1000, tool=200), 8 * 8


def test_only_the_mini_batches_after_the_first_are_scored_unless_the_recipe_needs_them_all(tmp_path):
    def scoring(*overrides):
        return parts(tmp_path, *STEP, *overrides)["scoring"]

    assert scoring(ONE_UPDATE, "recipe.mismatch=token_tis") == scoring(ONE_UPDATE, "schedule.epochs=2") == 0
    whole = scoring("schedule.minibatch_prompts=16", "recipe.rejection=geometric")
    assert whole > 0 and scoring("schedule.minibatch_prompts=16", "recipe.mismatch=token_tis") == pytest.approx(
        0.75 * whole
    )


@pytest.mark.parametrize("recipe", ["grpo", "rloo"])
def test_replaying_the_learners_routes_scores_every_mini_batch(tmp_path, recipe):
    def scoring(override):
        settings = [*STEP, f"recipe={recipe}", "schedule.minibatch_prompts=16", "rollout.routing_replay=false"]
        config, arch = loaded("qwen3_30b_a3b", tmp_path, *settings, "learner.share_prompts=false", override)
        gpus = config.learner.world_size
        return compute_seconds(config, arch, budget(config, arch, gpus, gpus, 79), gpus, GPUS["h100"])["scoring"]

    assert scoring("learner.replay_routes=true") == scoring("recipe.rejection=geometric") > 0


def test_top_log_probs_take_time_on_their_way_to_the_ranks(tmp_path):
    plain, centered = (
        parts(tmp_path, *STEP, ONE_UPDATE, *more, lengths=LENGTHS)["update"] for more in ([], [CENTERED])
    )
    assert centered - plain == pytest.approx(512 * 800 * TOP_BYTES / SCATTER)


def test_top_log_probs_take_room_on_the_gpu_the_host_and_the_disk(tmp_path):
    def sizes(*overrides):
        config, arch = loaded(
            "qwen3_32b",
            tmp_path,
            *STEP,
            "run.steps=1",
            "model.precision=fp32",
            "learner.pipeline_model_parallel_size=1",
            "rollout.max_response_tokens=2000",
            *overrides,
        )
        of_gpu = budget(config, arch, 32, 32, 79)
        ranks = 32 // config.learner.data_parallel_size(32)  # a node with one replica
        on_host = host_gib(config, arch, of_gpu, 32, ranks, "dp_reshardable")["top log-probs at their limit"]
        copies = 1 + ranks / config.learner.data_parallel_size(32)
        return activations(config, arch), on_host * GIB / copies, journal_bytes(config, arch, LENGTHS)

    plain, centered = sizes(ONE_UPDATE), sizes(ONE_UPDATE, CENTERED)
    assert centered[0] > plain[0]
    assert (plain[1], centered[1]) == (0, pytest.approx(512 * 2000 * TOP_BYTES))
    assert centered[2] - plain[2] == pytest.approx(512 * 800 * TOP_BYTES)
    assert sizes("schedule.minibatch_prompts=16", CENTERED)[1] > centered[1], "the old policy's are kept too"
