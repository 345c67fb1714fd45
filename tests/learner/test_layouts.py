"""Gradients, the optimizer's step and the step without samples, equal under every layout.

Each model, kind of parallelism and kind of recipe comes up in some case. The full suite has the whole grid, and every
layout that is legal on up to four ranks.
"""

import json
from pathlib import Path

import pytest
import torch
from layout_ranks import EXTRA, LAYOUTS, TESTED, legal
from tiny_models import make_model

PROGRAM = Path(__file__).parent / "layout_ranks.py"
TOLERANCE = 1e-5  # relative to the largest gradient of a tensor, fp32
MODELS = ("qwen2", "qwen3")  # untied with biases; tied with norms of queries and keys
EXPERTS = "qwen3_moe"  # under fewer layouts
BIASED_EXPERTS = "gpt_oss"  # with windows and sinks
SCALED = "gemma3_text"  # embeddings; with norms behind attention and MLP, and windows
LATENT = ("deepseek_v3", "moonlight")  # MLA, with and without a latent for queries
HYBRIDS = ("qwen3_5_text", "qwen3_5_moe_text")  # with gated delta nets
DEEP = "deep"  # with experts, for virtual pipeline stages
DEEP_ONES = {"deep_latent": LATENT[0], "deep_hybrid": HYBRIDS[0]}  # likewise
OF_EACH_KIND = (
    "reinforce",
    "ppo",
    "iterative_dpo",
    "gspo",
)  # of update: enough, as the loss sees whole sequences
Case = tuple[str, str, str]  # model, layout, recipe or another of layout_ranks's


def covering(cases: list[Case]) -> set[Case]:
    """Few of the cases, in which each model, layout and recipe still comes up; greedy."""
    open_values, chosen = {value for case in cases for value in case}, set()
    while open_values:
        chosen.add(case := max(cases, key=lambda case: len(open_values.intersection(case))))
        open_values.difference_update(case)
    return chosen


CASES = [
    (model, layout, recipe)
    for model in MODELS
    for layouts in LAYOUTS.values()
    for layout in layouts
    for recipe in TESTED
    if layout != "reference" and layouts[layout].ep == layouts[layout].vpp == 1
    if layouts[layout].cp == 1 or recipe in OF_EACH_KIND
]
CASES += [(DEEP, layout, recipe) for layout in LAYOUTS[3] for recipe in OF_EACH_KIND]
CASES += [
    (EXPERTS, name, recipe)
    for layouts in LAYOUTS.values()
    for name, layout in layouts.items()
    for recipe in OF_EACH_KIND
    if layout.ep > 1 or name in ("small micro-batches", "TP=2 SP padded", "PP=2")
]
CASES += [
    (BIASED_EXPERTS, name, recipe)
    for layouts in LAYOUTS.values()
    for name, layout in layouts.items()
    for recipe in OF_EACH_KIND
    if layout.vpp == 1 and name not in ("reference", "TP=2")  # experts need sequence parallelism
]
CASES += [
    (SCALED, name, recipe)
    for name in ("recompute", "TP=2 SP padded", "PP=2", "CP=2", "TP=2 SP PP=2")
    for recipe in OF_EACH_KIND
]
QUICK_LAYOUTS = {*LAYOUTS[1], *LAYOUTS[2], "PP=3 VPP=2", "TP=2 SP PP=2", "CP=2 EP=4 recompute"}
# A config refuses routing replay under the others.
PACKED = {name for layouts in LAYOUTS.values() for name, layout in layouts.items() if layout.packing}
COVERING = covering([case for case in CASES if case[1] in QUICK_LAYOUTS and case[2] in (*OF_EACH_KIND, *EXTRA)])
COVERING |= {(BIASED_EXPERTS, "TP=2 SP padded", "reinforce"), (BIASED_EXPERTS, "TP=2 SP EP=2 ETP=1", "reinforce")}
LEGAL = [(layout, name) for ranks in LAYOUTS for name, layout in legal(ranks).items()]
WITH_LATENTS = [
    (model, name, OF_EACH_KIND[(i + j) % len(OF_EACH_KIND)])
    for i, name in enumerate(LAYOUTS[1] | LAYOUTS[2])
    for j, model in enumerate(LATENT)
    if name not in ("reference", "TP=2")
]
WITH_LATENTS += [(LATENT[0], name, "reinforce") for name in ("TP=2 SP PP=2", "CP=2 EP=4 recompute")]
WITH_DELTA_NETS = [
    (model, name, "ppo" if name == "TP=2" else "reinforce")
    for model, names in zip(
        HYBRIDS,
        (
            ("small micro-batches", "padded", "recompute", "TP=2", "TP=2 SP padded", "PP=2", "DP=2", "CP=2"),
            ("padded", "EP=2", "TP=2 SP EP=2 ETP=1", "TP=2 SP PP=2", "CP=2 EP=4 recompute"),
        ),
        strict=True,
    )
    for name in names
]
COVERING |= {(HYBRIDS[0], name, "reinforce") for name in ("padded", "CP=2")}
EVERY = [
    (EXPERTS if layout.ep > 1 else (*MODELS, EXPERTS)[i % 3 if layout.sequence_parallel else i % 2], name, what)
    for i, (layout, name) in enumerate(LEGAL)
    for what in [OF_EACH_KIND[i % len(OF_EACH_KIND)]]
]
EVERY += [(model, "PP=3 VPP=2", "reinforce") for model in DEEP_ONES]
EVERY += [("gemma3", name, "reinforce") for name in ("recompute", "TP=2 SP padded", "PP=2", "CP=2", "TP=2 SP PP=2")]


@pytest.fixture(scope="module")
def results(request, run_ranks, qwen2, qwen3, qwen3_moe, deep, gpt_oss, gemma3_text, gemma3, tmp_path_factory):
    """Of the cases that this session runs, and of each one's reference."""
    parameters = [getattr(item, "callspec", None) for item in request.session.items if item.path == request.path]
    asked = {tuple(spec.params[name] for name in ("model", "layout", "what")) for spec in parameters if spec}
    asked |= {(model, "reference", what) for model, _, what in asked}
    folder = tmp_path_factory.mktemp("layouts")
    (folder / "cases.json").write_text(json.dumps(sorted(asked)))
    wanted = DEEP_ONES.keys() & {model for model, _, _ in asked}
    deep_ones = tuple(make_model(folder / name, DEEP_ONES[name], num_hidden_layers=7) for name in sorted(wanted))
    merged = {}
    for ranks in LAYOUTS:
        out = folder / f"{ranks}.pt"
        models = (qwen2, qwen3, qwen3_moe, deep, gpt_oss, gemma3_text, gemma3)
        models += tuple(map(request.getfixturevalue, LATENT + HYBRIDS)) + deep_ones
        run_ranks(PROGRAM, ranks, out, folder / "cases.json", *models, seconds=600 + 2 * len(asked))
        for part in folder.glob(f"{out.name}.*"):
            merged |= torch.load(part, weights_only=False)
    return merged


pytestmark = pytest.mark.processes


def others(*kinds: str) -> pytest.MarkDecorator:
    """What isn't a recipe's: under every third layout for one model, in turns; the rest in the full suite."""
    chosen = []
    for i, layout in enumerate(dict.fromkeys(layout for _, layout, _ in CASES)):
        for j, what in enumerate(kinds):
            models = sorted({case[0] for case in CASES if case[1] == layout})
            if what == "replay":
                models = [model for model in models if layout in PACKED and model not in (*MODELS, SCALED)]
            for k, model in enumerate(models):
                is_quick = layout in QUICK_LAYOUTS and (i + j) % 3 == 1 and (i + j) // 3 % len(models) == k
                is_quick |= (model, layout, j) == ("qwen2", "DP=2", 0)  # where the optimizer is sharded
                chosen.append(pytest.param(model, layout, what, marks=() if is_quick else pytest.mark.full))
    return pytest.mark.parametrize(("model", "layout", "what"), chosen)


@pytest.mark.parametrize(
    ("model", "layout", "what"),
    [
        pytest.param(*case, marks=() if case in COVERING else pytest.mark.full)
        for case in CASES + EVERY + WITH_LATENTS + WITH_DELTA_NETS
    ],
)
def test_gradients_do_not_depend_on_the_layout(results, model, layout, what):
    expected, actual = results[model, "reference", what], results[model, layout, what]
    assert actual["loss"] == pytest.approx(expected["loss"], rel=1e-5, abs=1e-6)
    assert actual["gradients"].keys() == expected["gradients"].keys()
    for name, reference in expected["gradients"].items():
        if is_idle(model, name, reference, actual["gradients"][name]):
            continue
        assert reference.abs().max() > 0, f"{name}: the reference gradient is zero, so equality would prove nothing"
        found = actual["gradients"][name]
        times = float(found.norm() / reference.norm())  # 2: reduced twice
        assert relative(found, reference) <= TOLERANCE, f"{name}: {times:.6g} times the reference's"
    if what == "ppo":
        assert actual["value_loss"] == pytest.approx(expected["value_loss"], rel=1e-5)
        assert (actual["values"] - expected["values"]).abs().max() < 1e-5
        assert (actual["advantages"] - expected["advantages"]).abs().max() < 1e-5
        assert "value head" in expected["critic_gradients"]
        for name, reference in expected["critic_gradients"].items():
            if is_idle(model, name, reference, actual["critic_gradients"][name]):
                continue
            assert reference.abs().max() > 0, name
            assert relative(actual["critic_gradients"][name], reference) <= TOLERANCE, name
    assert (actual["logprobs"] - expected["logprobs"]).abs().max() < 1e-5
    assert (actual["entropy"] - expected["entropy"]).abs().max() < 1e-5


@others("update", "lora")
def test_the_distributed_optimizer_moves_the_weights_alike(results, model, layout, what):
    expected, actual = results[model, "reference", what], results[model, layout, what]
    assert actual["grad_norm"] == pytest.approx(expected["grad_norm"], rel=1e-5)
    for name, reference in expected["gradients"].items():
        if what == "lora" and (".experts." in name or not name.endswith("_proj.weight")):
            assert not reference.any() and not actual["gradients"][name].any(), name
            continue
        assert relative(actual["gradients"][name], reference) <= 1e-4, name  # the weights' own rounding


@others("replay")
def test_updates_go_through_the_experts_that_the_step_began_with(results, model, layout, what):
    expected, actual = results[model, "reference", what], results[model, layout, what]
    for way in ("replayed", "free"):
        same_tokens = "CP=" in layout or "unshared" in layout  # others pass a prompt once for all of its responses
        assert torch.equal(actual[way]["load"], expected[way]["load"]) == same_tokens
        assert len(actual[way]["load"].sum(1).unique()) == 1
        assert actual[way]["loss"] == pytest.approx(expected[way]["loss"], rel=1e-5, abs=1e-6)
        for name, reference in expected[way]["gradients"].items():
            assert relative(actual[way]["gradients"][name], reference) <= TOLERANCE, name
    before, after = (expected[way]["load"] for way in ("replayed", "free"))
    assert (before - after).abs().sum() > 0.1 * before.sum(), "the routers chose alike, so nothing was replayed"


@pytest.mark.parametrize("layout", ["TP=2 SP padded", "PP=2", pytest.param("TP=2 SP PP=2", marks=pytest.mark.full)])
@pytest.mark.parametrize(("model", "what"), [(EXPERTS, "balance")])
def test_what_evens_out_the_work_of_experts_does_not_depend_on_who_shares_their_tokens(results, model, layout, what):
    expected, actual = results[model, "reference", what], results[model, layout, what]
    for name, reference in expected["gradients"].items():
        assert relative(actual["gradients"][name], reference) <= TOLERANCE, name


@others("empty")
def test_a_step_without_samples_or_with_a_gradient_that_is_no_number_moves_nothing_on_any_rank(
    results, model, layout, what
):
    result = results[model, layout, what]
    assert min(result["tensors"]) > 0
    assert [names for names in result["changed"] if names] == []


def is_idle(model: str, name: str, *gradients: torch.Tensor) -> bool:
    """Of the eight experts of a layer of these models, some get no token under either layout."""
    return (
        DEEP_ONES.get(model, model) in LATENT
        and ".experts." in name
        and not any(gradient.any() for gradient in gradients)
    )


def relative(actual: torch.Tensor, expected: torch.Tensor) -> float:
    return float((actual - expected).abs().max() / expected.abs().max())
