"""The sizes that a run chooses fit its GPUs, and use them."""

from dataclasses import replace

import pytest
from published_models import MODELS, shipped

from megarl.planner.gpus import GPUS
from megarl.planner.kv_cache import held_per_sequence
from megarl.planner.ledger import ledger
from megarl.planner.search import planned_budget, refusal_of
from megarl.planner.sizes import KV_CACHE_BYTES

FIRST_RUN = "qwen2_5_0_5b_gsm8k"
SMALL = replace(GPUS["rtx4090"], gib=15.6)


def sized(name, gpu, *overrides):
    config, arch, _ = shipped(name, *overrides, gpu=gpu)
    return config, arch, planned_budget(config, arch, gpu)


@pytest.mark.parametrize("gpu", [SMALL, GPUS["rtx3090"], GPUS["a100-40gb"], GPUS["h200"]], ids=lambda gpu: f"{gpu.gib}")
def test_the_first_run_fits_every_size_of_gpu(gpu):
    config, _, of = sized(FIRST_RUN, gpu)
    assert max(ledger(config, of).values()) < gpu.gib
    assert of.engine > of.engine_weights + 4 * of.longest
    assert config.micro_batch_tokens >= config.least_micro_batch_tokens


def test_with_room_for_both_engines_stay_awake_and_hold_every_response_at_full_length():
    config, arch, _ = sized(FIRST_RUN, GPUS["h200"])
    assert not config.engines_sleep and (config.micro_batch_tokens, config.max_sequences) == (32768, 512)
    needed = 512 * held_per_sequence(config, arch, config.max_sequence_tokens)
    assert needed < config.rollout.vllm[KV_CACHE_BYTES] < 1.5 * needed


def test_on_a_small_gpu_engines_sleep_and_measure_their_cache():
    config, _, _ = sized(FIRST_RUN, GPUS["rtx3090"])
    assert config.engines_sleep and KV_CACHE_BYTES not in config.rollout.vllm
    assert 4096 <= config.micro_batch_tokens < 32768


@pytest.mark.parametrize("setting", ["rollout.sleep=true", "learner.offload=all"])
def test_a_sleeping_engine_maps_no_more_than_it_can_use(setting):
    config, _, of = sized(FIRST_RUN, GPUS["h200"], setting)
    assert config.engines_sleep and of.engine < 15


def test_what_the_config_sets_is_kept():
    given = ["learner.micro_batch_tokens=2048", "rollout.max_sequences=64", "rollout.gpu_memory_utilization=0.3"]
    config, _, _ = sized(FIRST_RUN, GPUS["h200"], *given)
    assert (config.micro_batch_tokens, config.max_sequences, config.engine_share) == (2048, 64, 0.3)
    assert not config.engines_sleep and KV_CACHE_BYTES not in config.rollout.vllm


def test_engines_that_are_told_to_stay_awake_share_a_small_gpu_with_the_update():
    config, _, of = sized(FIRST_RUN, GPUS["a100-40gb"], "rollout.sleep=false")
    assert not config.engines_sleep and refusal_of(config, of) is None


@pytest.mark.parametrize("name", MODELS)
def test_a_larger_gpu_never_gets_smaller_sizes(name):
    (small, _, of_small), (large, _, of_large) = (sized(name, GPUS[gpu]) for gpu in ("h100", "h200"))
    assert large.micro_batch_tokens >= small.micro_batch_tokens and large.max_sequences >= small.max_sequences
    assert of_large.engine > of_small.engine - 1.5  # a hundredth of the larger GPU
