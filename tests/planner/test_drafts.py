"""The number of drafts for each batch size, the engine's arguments for it, and the replay of recorded responses."""

import sys
from dataclasses import replace
from pathlib import Path

import pytest
from published_drafters import drafter_folder
from sync_table import H100, shipped

from megarl.config import load_config
from megarl.monitoring.trends import Trends
from megarl.planner.drafts import GRAPH_TOKENS, Drafter, break_even_length
from megarl.planner.engine_rates import engine_rates
from megarl.planner.memory import ENGINE_GIB
from megarl.planner.step_time import Lengths, cached_responses, compute_seconds
from megarl.rollout.engines.options import engine_options
from megarl.rollout.engines.speculation import speculation_options

sys.path.append(str(Path(__file__).parents[2] / "tools/bench"))
import drafts as replay  # noqa: E402

DRAFTS = "rollout.speculative_tokens=4"
CARRIED = ("schedule.max_staleness=1", "rollout.weight_update=carry_over", "recipe.old_policy=rollout")


def schedule_of(name, *settings):
    config, arch, memory = shipped(name, DRAFTS, *settings)
    return config, Drafter.of(config, arch).schedule(engine_rates(config, arch, memory, H100), config)


@pytest.mark.parametrize("name", ["qwen2_5_math_7b", "qwen3_4b", "qwen3_30b_a3b", "qwen3_235b_a22b"])
def test_every_batch_size_has_a_number_of_drafts_that_a_cuda_graph_covers(name):
    config, schedule = schedule_of(name)
    assert [size for first, last, _ in schedule for size in range(first, last + 1)] == [
        *range(1, config.max_sequences + 1)
    ]
    options = speculation_options(config, {}, schedule)
    sizes = options.get("compilation_config", {}).get("cudagraph_capture_sizes")
    for fullest in (last * (1 + drafts) for _, last, drafts in schedule if drafts):
        assert fullest in sizes if sizes else fullest <= 512
        assert fullest <= GRAPH_TOKENS


def test_compute_bound_batches_get_no_drafts_and_those_that_read_long_contexts_do():
    (_, short), (_, long) = schedule_of("qwen2_5_math_7b"), schedule_of("qwen3_4b")
    assert short[0][2] == 4 and short[-1][2] == 0
    assert all(drafts for first, _, drafts in long if first <= 128)


def test_mamba_models_get_one_number_of_drafts_for_every_batch_size():
    config, schedule = schedule_of("nemotron_3_nano")
    assert schedule == [(1, config.max_sequences, 4)]


def test_each_draft_takes_a_recurrent_state_of_the_cache():
    def bytes_per_response(*settings):
        config, arch, memory = shipped("nemotron_3_nano", *settings)
        room = (memory.engine - memory.engine_weights - ENGINE_GIB) * 2**30
        return room / cached_responses(config, arch, memory, Lengths.assumed(config))

    state = 23 * (4 * 64 * 64 * 128 + 2 * 3 * (64 * 64 + 2 * 8 * 128)) / 8  # of 23 layers, on each of eight workers
    assert bytes_per_response(DRAFTS) - bytes_per_response() == pytest.approx(4 * state)


def test_the_users_own_graph_sizes_stay():
    config, _ = schedule_of("qwen3_4b")
    for sizes in ({"cudagraph_capture_sizes": [4, 8]}, {"max_decode_cudagraph_capture_requests": 8}):
        assert "compilation_config" not in speculation_options(config, {"compilation_config": sizes}, [(1, 256, 2)])
    changed = speculation_options(config, {"compilation_config": {"mode": 0}}, [(1, 250, 2)])
    assert changed["compilation_config"]["mode"] == 0
    assert changed["compilation_config"]["cudagraph_capture_sizes"][-1] == 750


@pytest.mark.parametrize("family", ["qwen2", "glm4_moe", "nemotron_latent"])  # GLM's config.json names a head
def test_a_checkpoint_without_a_usable_head_drafts_n_grams(family, tiny_model):
    config = load_config("quickstart", [f"model.path={tiny_model(family)}", DRAFTS])
    drafts = engine_options(config, on_gpu=True)["speculative_config"]
    assert (drafts["method"], drafts["prompt_lookup_min"], drafts["prompt_lookup_max"]) == ("ngram_gpu", 1, 8)


def test_the_plan_follows_the_acceptance_and_carry_over_removes_the_tail():
    def generation(*settings, acceptance=None):
        config, arch, memory = shipped("qwen3_30b_a3b", *settings)
        lengths = Lengths(150, 3000, acceptance=acceptance)
        return compute_seconds(config, arch, memory, config.learner.world_size, H100, lengths)["generation"]

    plain, never, seldom, often = generation(), *(generation(DRAFTS, acceptance=tokens) for tokens in (1, 1.37, 2))
    assert often < seldom < plain == generation(DRAFTS) < never < 1.05 * plain
    assert generation(*CARRIED) < plain


@pytest.fixture
def dspark(tmp_path):
    return f"rollout.drafter={drafter_folder(tmp_path, 'deepseek-ai/dspark_qwen3_4b_block7')}"


def test_a_drafter_takes_weights_and_cache_of_every_worker(dspark):
    (config, arch, plain), (with_drafter, _, drafting) = shipped("qwen3_4b"), shipped("qwen3_4b", dspark)
    workers, hidden, vocabulary = config.rollout.tensor_parallel_size, 2560, 151936
    layer, keys_and_values = hidden * (2 * 4096 + 2 * 1024 + 3 * 9728), 2 * 1024
    sharded = 5 * (layer + keys_and_values * hidden) + 2 * vocabulary * hidden
    whole = 5 * hidden * hidden + 2 * vocabulary * 256
    expected = 2 * (sharded / workers + whole) / 2**30
    assert drafting.engine_weights - plain.engine_weights == pytest.approx(expected, rel=1e-3)
    assert drafting.longest == pytest.approx(plain.longest * (36 + 5) / 36)
    tokens = [engine_rates(each, arch, plain, H100).cache_tokens for each in (config, with_drafter)]
    assert tokens[1] == pytest.approx(tokens[0] * 36 / (36 + 5), abs=1)


def test_a_drafters_gain_follows_its_acceptance_and_large_batches_get_fewer_drafts(dspark):
    def generation(*settings, acceptance=None):
        config, arch, memory = shipped("qwen3_4b", *settings)
        return compute_seconds(config, arch, memory, 8, H100, Lengths(150, 8000, acceptance=acceptance))["generation"]

    never, often = generation(dspark, acceptance=1), generation(dspark, acceptance=5)
    assert often < generation(dspark) < generation() < never
    config, arch, memory = shipped("qwen3_4b", dspark)
    assert Drafter.of(config, arch).tokens(7) == pytest.approx(sum(0.73**draft for draft in range(8)))
    assert [Drafter.of(config, arch, length).tokens(7) for length in (1, 5, 8)] == pytest.approx([1, 5, 8], abs=0.02)
    counts = [
        drafts for *_, drafts in Drafter.of(config, arch).schedule(engine_rates(config, arch, memory, H100), config)
    ]
    assert counts[0] == 7 > counts[-1]


def test_a_block_costs_one_pass_however_many_drafts_are_verified_and_eagle_one_for_each(dspark, tmp_path):
    def passes(setting, drafts):
        config, arch, memory = shipped("qwen3_4b", setting)
        rates, drafter = engine_rates(config, arch, memory, H100), Drafter.of(config, arch)
        free = drafter.step_seconds(replace(rates, drafter=None), 1, 4000, drafts)
        return (drafter.step_seconds(rates, 1, 4000, drafts) - free) / rates.drafter.step(1, 4000)

    eagle = f"rollout.drafter={drafter_folder(tmp_path, 'deepseek-ai/eagle3_qwen3_4b_ttt7')}"
    assert [passes(dspark, drafts) for drafts in (0, 1, 3)] == pytest.approx([1, 1, 1], rel=0.05)
    assert [passes(eagle, drafts) for drafts in (0, 1, 3)] == pytest.approx([1, 1, 3], rel=0.05)


@pytest.mark.parametrize(("share", "alarms"), [(0.9, 1), (1.1, 0)])
def test_an_alarm_says_when_acceptance_has_fallen_below_break_even(dspark, share, alarms):
    config, arch, _ = shipped("qwen3_4b", dspark)
    break_even, trends, lines = break_even_length(config, arch), Trends(config), []
    assert 1.2 < break_even < 2.5
    for step in range(1, 30):
        accepted = 3.4 if step < 12 else share * break_even
        row = {"step": step, "engines/acceptance_length": accepted, "engines/break_even_length": break_even}
        lines += trends.begun(row)
    assert len(lines) == alarms and all("rollout.drafter=null" in line for line in lines)


@pytest.mark.parametrize(
    ("prompt", "response", "steps"),
    [
        ([1], [2, 3, 4, 5], 4),  # nothing repeats
        ([1, 2, 3, 4, 5, 1], [2, 3, 4, 5, 9, 8], 2),  # four drafts and the policy's own token, then one more
        ([1, 2, 7, 3, 2, 8, 1, 2], [7, 3, 9], 1),  # the longest match wins over the latest
        ([1, 5, 1, 6, 1], [5, 9], 2),  # of equally long matches, the latest
    ],
)
def test_the_replay_counts_the_steps_of_vllms_lookup(prompt, response, steps):
    trace = prompt + response, [False] * len(prompt) + [True] * len(response)
    assert replay.decode_steps(trace, replay.match_ends(trace[0]), drafts=4) == steps


def test_a_folder_without_a_journal_is_refused_in_one_line(tmp_path):
    with pytest.raises(SystemExit, match="has no complete step"):
        replay.main([str(tmp_path)])
