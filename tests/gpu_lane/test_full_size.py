"""The shipped GPU configs at full size on the emulated GPU, and the planner against these counts."""

import json
import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
import work_table
from full_size import published_config
from full_size_table import PAGE, PRECISIONS, RECORD, TOTAL, free_gib, planned, precisions_of, table
from published_models import MODELS, shipped

from megarl.algorithms.loss import is_per_token
from megarl.models.family import architecture, read_hf_config
from megarl.ops.tuning import TILES
from megarl.planner.memory import budget, communicators, of_rollout, of_update
from megarl.planner.step_time import Lengths, executed_flop

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
RECORDED = json.loads(RECORD.read_text())
SHIPPED = [(name, precision) for name in MODELS for precision in precisions_of(name)]
MOE = "qwen3_30b_a3b learner.pipeline_model_parallel_size=1 learner.tensor_model_parallel_size=2"
MOE += " learner.recompute=selective"
OPTIONS = [  # what no shipped config has
    "qwen2_5_math_7b model.precision=fp8 learner.fp8_recipe=tensorwise",
    "qwen2_5_math_7b learner.precision_aware_optimizer=true learner.recompute=full learner.offload=all",
    "qwen3_4b learner.recompute=selective learner.context_parallel_size=2 recipe=ppo",
    f"{MOE} learner.expert_tensor_parallel_size=2",
]


def close(gib):
    return pytest.approx(gib, rel=0.03, abs=1)


SERVER = """
from full_size import *
import full_size_table, full_size_trees, full_size_trials, work_table
answers = os.fdopen(os.dup(1), "w", buffering=1)
os.dup2(2, 1)
install()
for line in sys.stdin:
    print(json.dumps(eval(line)), file=answers)
"""


@pytest.fixture(scope="module")
def evaluated(emulated):
    """evaluated(expression) -> its value in a process that has the emulated GPU in its shapes-only mode, and forks for
    each count. An exception ends that process."""
    paths = os.pathsep.join([str(HERE), str(ROOT / "tools"), emulated["PYTHONPATH"]])
    options = {"env": emulated | {"PYTHONPATH": paths}, "stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    running = []

    def evaluate(expression):
        if not running:
            running.append(held.enter_context(subprocess.Popen([sys.executable, "-c", SERVER], text=True, **options)))
            held.callback(running[0].kill)
        print(expression, file=running[0].stdin, flush=True)
        if not (answer := running[0].stdout.readline()):
            pytest.fail(f"{expression} ended with {running.pop().wait()}")
        return json.loads(answer)

    with ExitStack() as held:
        yield evaluate


def assert_planned(evaluated, case, layers):
    """Count rank 0 of a layout without pipeline stages, and compare memory, communicators and operations."""
    counts = evaluated(f"run_case('{case} layers={layers}')")
    name, *overrides = case.split()
    with published_config(name, overrides, num_hidden_layers=layers) as config:
        arch, ranks = architecture(read_hf_config(config.model.path)), config.learner.world_size
    of, learner = budget(config, arch, ranks, ranks, TOTAL), config.learner
    assert of.learner + of.activations == close(counts["peak"])
    assert of.resting(learner.offload) == close(counts["resting"])
    assert communicators(config, arch, ranks) == counts["communicators"]
    assert 0 < counts["staging"] <= of.inbox + of.staging and counts["downloaded"] < 2**14, "more than the checksums"
    assert not [site for site in counts["syncs"] if site.startswith("megarl")]
    if not config.recipe.needs_critic:
        length = learner.micro_batch_tokens / -(-learner.micro_batch_tokens // config.max_trained_tokens)
        prompt = config.data.max_prompt_tokens
        unshared = config.with_settings(learner={"share_prompts": False})  # each counted sample has its own prompt
        flop = executed_flop(unshared, arch, Lengths(prompt, length - prompt), update=True)
        tokens = counts["micro_batches"] * learner.micro_batch_tokens * learner.data_parallel_size(ranks) / ranks
        responses = round(learner.micro_batch_tokens / length * (length + 1 - prompt))  # the last token is no input
        padded = -responses % TILES["NVIDIA H100"]["forward"][0] / learner.micro_batch_tokens  # the last tile of logits
        padding = 2 * arch.vocab_size * arch.hidden_size * padded
        assert (flop.dense + flop.experts + padding) * tokens == pytest.approx(counts["gemm_flop"], rel=0.02)


@pytest.mark.processes
@pytest.mark.full
def test_a_shortened_moe_in_fp8_takes_what_is_planned(evaluated):
    assert_planned(evaluated, f"{MOE} model.precision=fp8", layers=8)


@pytest.mark.parametrize(("name", "precision"), SHIPPED)
def test_the_planner_agrees_with_the_recorded_counts_and_the_config_fits(name, precision):
    """After a change to a config or to the learner's memory, record them again with full_size_table.py."""
    (config, of), counts = planned(name, precision), RECORDED[name][precision]
    assert of.learner + of.activations == close(counts["peak"])
    assert of.resting(config.learner.offload) == close(counts["resting"])
    assert of.nccl >= counts["communicators"] and free_gib(of, counts) >= 8
    assert counts["own_syncs"] == 0 and counts["fault"] is None


@pytest.mark.full
@pytest.mark.processes
def test_the_config_with_images_fits_as_planned(evaluated):
    counts, (config, of) = evaluated("run_case('qwen3_vl_4b')"), planned("qwen3_vl_4b", "bf16")
    figures = f"peaks at {counts['peak']:.1f} GiB and {free_gib(of, counts):.1f} GiB stay free"
    assert figures in (ROOT / "docs/images.md").read_text()
    assert of.learner + of.activations == close(counts["peak"])
    assert of.resting(config.learner.offload) == close(counts["resting"]) and free_gib(of, counts) >= 8
    whole = shipped("qwen3_vl_4b", "rollout.tensor_parallel_size=1")[2].engine_weights
    assert whole == pytest.approx(2 * 4.44e9 / 2**30, rel=5e-3), "by the model card, with the encoder"
    assert not [site for site in counts["syncs"] if site.startswith("megarl")]


def test_the_page_shows_the_recorded_counts():
    assert table(RECORDED) in PAGE.read_text()


@pytest.mark.full
@pytest.mark.processes
def test_7b_parameters_update_8192_tokens_within_57_gib(evaluated):
    assert round(evaluated("run_case('qwen2_5_math_7b learner.micro_batch_tokens=8192')")["peak"], 2) <= 57


@pytest.mark.full
@pytest.mark.processes
@pytest.mark.parametrize("name", MODELS)
def test_the_recorded_counts_are_still_true(name, evaluated):
    """Memory in one precision and collectives in the other, in turns."""
    precision, other = (precisions_of(name) * 2)[:2][:: (-1) ** [*MODELS].index(name)]
    counts = evaluated(f"full_size_table.count_memory({name!r}, {precision!r})")
    counts |= evaluated(f"full_size_table.count_collectives({name!r}, {other!r})")
    recorded = RECORDED[name][precision]
    assert counts["fault"] is None and counts["own_syncs"] == 0
    assert (counts["calls"] > 0) == (planned(name, other)[0].learner.world_size > 1)
    assert (counts["peak"], counts["resting"]) == pytest.approx((recorded["peak"], recorded["resting"]), abs=0.1)


@pytest.mark.full
@pytest.mark.processes
@pytest.mark.parametrize("case", OPTIONS)
def test_other_options_take_what_is_planned(case, evaluated):
    assert_planned(evaluated, case, layers=12)


@pytest.mark.full
@pytest.mark.processes
def test_carrying_responses_over_takes_no_more_gpu_memory_than_synchronous_training(evaluated):
    carried = ["schedule.max_staleness=1", "rollout.weight_update=carry_over", "recipe.mismatch=seq_tis"]
    counts, ledgers = [], []
    for settings in ([], carried):
        counts.append(evaluated(f"run_case('{' '.join([MOE, *settings])} layers=8')"))
        with published_config("qwen3_30b_a3b", settings) as config:
            memory = budget(config, architecture(read_hf_config(config.model.path)), 16, 16, TOTAL)
        ledgers.append((of_rollout(config, memory), of_update(config, memory)))
    assert all(counts[1][key] <= counts[0][key] + 0.01 for key in ("peak", "resting")), counts
    assert ledgers[1] == ledgers[0]


@pytest.mark.full
@pytest.mark.processes
def test_without_fusions_the_emulated_peaks_are_those_of_a_real_h100(evaluated):
    runs = [(size, precision) for size in ("0.5B", "1.5B") for precision in PRECISIONS]
    peaks = evaluated(f"[forked(repeat_h100_run, *run) for run in {runs}]")
    parts = json.loads((ROOT / "docs/results/gpu/checks.json").read_text())["parts"]
    measured = {row["name"]: row.get("value") for rows in parts.values() for row in rows}
    assert peaks == pytest.approx([measured[f"{size} {of}: peak memory"] for size, of in runs], rel=0.02)


@pytest.mark.full
@pytest.mark.processes
@pytest.mark.parametrize(("gpu", "gib"), [("rtx4090", 15.6), ("rtx4090", 23.5), ("h200", 139.8)])
def test_the_first_run_updates_with_the_micro_batch_that_it_has_proven(gpu, gib, evaluated):
    wanted, (proven,) = evaluated(f"full_size_trials.started('qwen2_5_0_5b_gsm8k', {gpu!r}, {gib})")
    assert wanted / 2 <= proven <= wanted


@pytest.mark.full
@pytest.mark.processes
def test_a_micro_batch_shrinks_beside_another_program_and_a_resume_keeps_it(evaluated):
    wanted, (alone, crowded, resumed) = evaluated(
        "full_size_trials.started('qwen2_5_0_5b_gsm8k', 'rtx4090', 23.5, taken_gib=(0, 5, 0))"
    )
    assert resumed == crowded < alone <= wanted


WORK = json.loads(work_table.RECORD.read_text())
MOST_WORK = {"flop": 1.05, "bytes": 1.0, "launches": 1.1, "collective bytes": 1.0}  # times stock Megatron's
MOST_OF = {"qwen3_4b": MOST_WORK | {"launches": 1.16}}  # its micro-batches have ten tiles of logits


def assert_adds_little(name, sides):
    ratios = {kind: work_table.ratio(sides, kind) for kind in MOST_WORK}
    assert all(0.9 < ratios[kind] <= most for kind, most in MOST_OF.get(name, MOST_WORK).items()), ratios


def test_the_page_shows_the_recorded_work_which_is_within_its_limits():
    assert work_table.table(WORK) in work_table.PAGE.read_text()
    for name in work_table.CONFIGS:
        for precision in PRECISIONS:
            assert_adds_little(name, WORK[name][precision])
            if is_per_token(planned(name, precision)[0].recipe):
                assert work_table.ratio(WORK[name][precision], "flop") <= 1.005


@pytest.mark.full
@pytest.mark.processes
@pytest.mark.parametrize("precision", PRECISIONS)
@pytest.mark.parametrize("name", work_table.CONFIGS)
def test_an_update_does_little_more_work_than_stock_megatrons(name, precision, evaluated):
    """After a change to the learner's kernels, record the counts again with work_table.py."""
    sides = evaluated(f"work_table.totals('{name} model.precision={precision}', te_loss=False)")
    assert_adds_little(name, sides)
    assert sides["megarl"]["syncs"] <= WORK[name][precision]["megarl"]["syncs"]
    for side, counts in sides.items():
        assert counts == pytest.approx(WORK[name][precision][side], rel=0.002)


@pytest.mark.full
@pytest.mark.processes
def test_the_own_layers_do_little_more_work_than_transformer_engines(evaluated):
    ratios = evaluated("work_table.own_layers_ratios('qwen3_4b')")
    assert ratios["launches"] <= 1.2 and ratios["bytes"] <= 1.1, ratios
    assert work_table.own_layers_sentence(ratios) in work_table.PAGE.read_text()


@pytest.mark.full
@pytest.mark.processes
@pytest.mark.parametrize("layout", ["learner.context_parallel_size=1", "learner.context_parallel_size=2"])
def test_fifty_branches_take_little_more_memory_than_none_and_what_is_planned(layout, evaluated):
    plain, branched = evaluated(f"full_size_trees.episode_peaks({layout!r})")
    with published_config("qwen3_4b", [layout]) as config:
        arch, ranks = architecture(read_hf_config(config.model.path)), config.learner.world_size
    of = budget(config, arch, ranks, ranks, TOTAL)
    assert branched <= 1.1 * plain
    assert of.learner + of.activations * 17024 / config.learner.micro_batch_tokens == close(branched)


@pytest.mark.full
@pytest.mark.processes
@pytest.mark.parametrize(
    ("name", "changes"),
    [("qwen3_5_4b", {"num_hidden_layers": 4}), ("nemotron_3_nano", {"hybrid_override_pattern": "M*ME"})],
)
def test_recurrent_layers_take_what_is_planned_on_any_tree(name, changes, evaluated):
    """With full recomputation, one layer's backward pass decides the peak."""
    peaks = evaluated(f"full_size_trees.recurrent_peaks({name!r}, 'learner.recompute=full', **{changes!r})")
    with published_config(name, ["learner.recompute=full"], **changes) as config:
        arch, ranks = architecture(read_hf_config(config.model.path)), config.learner.world_size
    of = budget(config, arch, ranks, ranks, TOTAL)
    assert max(peaks.values()) - of.learner == pytest.approx(of.activations, rel=0.15), peaks


@pytest.mark.full
@pytest.mark.processes
def test_long_prompts_take_a_fraction_of_stock_megatrons_work_by_default(evaluated):
    ratios = evaluated("full_size_trees.long_prompt_ratios()")
    assert 0.15 < ratios["flop"] <= 0.35 and ratios["bytes"] <= 1, ratios
