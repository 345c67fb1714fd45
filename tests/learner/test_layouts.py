"""Gradients, the optimizer's step and the step without samples, equal under every layout.

Each model, kind of parallelism and kind of recipe comes up in some case. The full suite has every pair of them, every
recipe under three layouts, and every layout that is legal on up to four ranks.
"""

import json
from collections import defaultdict
from pathlib import Path

import pytest
import torch
from grids import pairwise
from layout_ranks import DEFERRED, EXTRA, LAYOUTS, TESTED, legal, of_mesh
from model_families import DISTINCT, FAMILIES
from tiny_models import BUFFERS

pytestmark = pytest.mark.processes
PROGRAM = Path(__file__).parent / "layout_ranks.py"
TOLERANCE = 1e-5  # relative to the largest gradient of a tensor, fp32
DENSE = ("qwen2", "qwen3")  # untied with biases; tied with norms of queries and keys
EXPERTS = "qwen3_moe"
BIASED_EXPERTS = "gpt_oss"  # with windows and sinks
DEEP = {"deep": EXPERTS, "deep_latent": "deepseek_v3", "deep_hybrid": "qwen3_5_text"}  # for virtual pipeline stages
OF_EACH_KIND = ("reinforce", "ppo", "iterative_dpo", "gspo")  # of update: enough, as the loss sees whole sequences
OF_ALL_RECIPES = ("TP=2 SP padded", "PP=2", "DP=2")
NAMED = {name: layout for layouts in LAYOUTS.values() for name, layout in layouts.items() if name != "reference"}
LEGAL = {name: layout for ranks in LAYOUTS for name, layout in legal(ranks).items()}
RANKS = {name: ranks for ranks in LAYOUTS for name in LAYOUTS[ranks] | legal(ranks)}
QUICK_LAYOUTS = {*LAYOUTS[1], *LAYOUTS[2], "PP=3 VPP=2"}
NOT_ADAPTED = ("mixer.out_proj.weight", "latent_proj.weight")
Case = tuple[str, str, str]  # model, layout, recipe or another of layout_ranks's


def family_of(model: str):
    return FAMILIES[DEEP.get(model, model)]


def layouts_of(model: str) -> list[str]:
    """Some for every family, and more where a kind of layer meets a kind of parallelism."""
    if model in DEEP:
        return [*LAYOUTS[3]] if model == "deep" else ["PP=3 VPP=2"]
    family, names = family_of(model), {"recompute", "TP=2 SP padded", "PP=2", "CP=2", "TP=2 SP PP=2", "EP=2"}
    if model in (*DENSE, BIASED_EXPERTS):
        names |= NAMED.keys()
    if model == EXPERTS:
        names |= {"small micro-batches", *(name for name, layout in NAMED.items() if layout.ep > 1)}
    if family.latent:
        names |= {*LAYOUTS[1], *LAYOUTS[2], "CP=2 EP=4 recompute"}
    if family.hybrid:
        names |= {"padded", "TP=2 SP EP=2 ETP=1", "CP=2 EP=4 recompute"}
        names |= set() if family.experts else {"small micro-batches", "TP=2", "DP=2"}
    if model.startswith("qwen4"):  # its n-grams and selected keys cross the ranks' tokens, and the stages
        names |= {"TP=2 SP CP=2", "PP=2 CP=2 recompute"}
    if model.startswith("gemma4"):
        names |= {
            "padded",
            "TP=2 SP CP=2",
            "TP=2 SP DP=2 recompute",
            "TP=2 SP EP=2 ETP=1",
            "CP=2 EP=4 recompute",
            "TP=2",
        }
    names |= {"TP=4 SP"} if model in (*DENSE, BIASED_EXPERTS, "gemma4_text", "gemma4_e", "olmo3") else set()
    if model in ("smollm3", "olmo3", "granite", "granitemoehybrid", "phi3"):
        names |= {"TP=2", "DP=2", "TP=2 SP CP=2"}
    return [name for name, layout in NAMED.items() if name in names and layout.vpp == 1 and fits(family, layout)]


def fits(family, layout) -> bool:
    if family.passes_on and (layout.pp > 1 or layout.recompute == "full"):
        return False
    return layout.tp == 1 or layout.sequence_parallel if family.experts else layout.ep == 1


def grid(models, kinds, allowed=lambda layout: True) -> list[Case]:
    """Each model under each of its layouts, and each of the kinds with each model and layout."""
    of = {model: [name for name in layouts_of(model) if allowed(NAMED[name])] for model in models}
    layouts = [name for name in NAMED if any(name in names for names in of.values())]
    rows = pairwise(lambda model, layout: layout in of[model], model=models, layout=layouts, what=kinds)
    return [tuple(row.values()) for row in rows]


def covering(cases: list[Case]) -> set[Case]:
    """Few of the cases under QUICK_LAYOUTS, in which each of their values still comes up; greedy."""
    cases = [case for case in cases if case[1] in QUICK_LAYOUTS]
    open_values, chosen = {value for case in cases for value in case}, set()
    while open_values:
        chosen.add(case := max(cases, key=lambda case: len(open_values.intersection(case))))
        open_values.difference_update(case)
    return chosen


def parametrize(cases: list[Case], quick) -> pytest.MarkDecorator:
    cases = dict.fromkeys([*cases, *sorted(quick)])
    marked = [pytest.param(*case, marks=() if case in quick else pytest.mark.full) for case in cases]
    return pytest.mark.parametrize(("model", "layout", "what"), marked)


PAIRS = grid([*DISTINCT, *DEEP], OF_EACH_KIND)
RECIPES = [(DENSE[i % 2], layout, recipe) for i, recipe in enumerate(TESTED) for layout in OF_ALL_RECIPES]
EVERY = [
    (EXPERTS if layout.ep > 1 else (*DENSE, EXPERTS)[i % 3 if layout.sequence_parallel else i % 2], name, what)
    for i, (name, layout) in enumerate(LEGAL.items())
    for what in [OF_EACH_KIND[i % len(OF_EACH_KIND)]]
]
TRAINED = [
    *DENSE,
    EXPERTS,
    BIASED_EXPERTS,
    "gemma3_text",
    "deep",
    "gemma4_moe",
    "nemotron_latent",
]  # also by the optimizer
QUICK = covering([case for case in PAIRS if case[0] in TRAINED] + [case for case in RECIPES if case[2] in EXTRA])
QUICK |= {(BIASED_EXPERTS, name, "reinforce") for name in ("TP=2 SP padded", "TP=2 SP EP=2 ETP=1")}
QUICK |= {(DEEP["deep_hybrid"], name, "reinforce") for name in ("padded", "CP=2")}
STEPS = grid(TRAINED, ("update", "lora", "empty"))
QUICK_STEPS = covering(STEPS) | {("qwen2", "DP=2", what) for what in ("update", "empty")}  # a sharded optimizer
# A config refuses routing replay under padded layouts.
REPLAYS = grid([model for model in TRAINED if family_of(model).experts], ["replay"], lambda layout: layout.packing)


def steps(*kinds: str) -> pytest.MarkDecorator:
    return parametrize([case for case in STEPS if case[2] in kinds], {case for case in QUICK_STEPS if case[2] in kinds})


class Results(dict):
    """Case -> its result. The cases of a mesh are computed together, as the first of them is asked for."""

    def __init__(self, cases, compute):
        self.waiting, self.failures, self.compute = defaultdict(list), {}, compute
        for case in sorted(cases):
            self.waiting[self.mesh_of(case)].append(case)

    @staticmethod
    def mesh_of(case):
        return RANKS[case[1]], of_mesh((LAYOUTS[1] | NAMED | LEGAL)[case[1]])

    def __missing__(self, case):
        if (mesh := self.mesh_of(case)) in self.waiting:
            try:
                self.update(self.compute(mesh[0], self.waiting.pop(mesh)))
            except Exception as error:
                self.failures[mesh] = error
        assert case in self, self.failures.get(mesh)
        return self[case]


@pytest.fixture(scope="module")
def results(request, run_ranks, tiny_model, deep, tmp_path_factory):
    """Of the cases that this session runs, and of each one's reference."""

    def folder_of(model):
        if model in DEEP:
            return deep if model == "deep" else tiny_model(DEEP[model], model, num_hidden_layers=7)
        return tiny_model(model)

    def compute(ranks, cases):
        (folder / "cases.json").write_text(json.dumps(cases))
        models = map(folder_of, sorted({model for model, _, _ in cases}))
        run_ranks(PROGRAM, ranks, folder / "out.pt", folder / "cases.json", *models, seconds=600 + 10 * len(cases))
        return torch.load(folder / "out.pt", weights_only=False)

    folder = tmp_path_factory.mktemp("layouts")
    parameters = [item.callspec.params for item in request.session.items if item.path == request.path]
    asked = {(given["model"], given["layout"], given["what"]) for given in parameters}
    return Results(asked | {(model, "reference", what) for model, _, what in asked if what != "empty"}, compute)


@parametrize(PAIRS + RECIPES + EVERY, QUICK)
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
        assert relative(found, reference) <= tolerance_of(name), f"{name}: {times:.6g} times the reference's"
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


@parametrize(
    [("qwen3", name, "head") for name in ("TP=2 SP CP=2", "PP=2 CP=2 recompute")],
    {("qwen3", name, "head") for name in ("TP=2 SP padded", "PP=2", "CP=2")},
)
def test_a_head_that_writes_its_gradients_early_gives_those_of_autograd(results, model, layout, what):
    epochs = results[model, "reference", what]["autograd"]
    assert len(epochs) == 2
    epochs = epochs * (2 if "CP" in layout else 1)  # again with shared prefixes
    for expected, actual in zip(epochs, results[model, layout, what]["one pass"], strict=True):
        assert actual["loss"] == pytest.approx(expected["loss"], rel=1e-5, abs=1e-6)
        for name, reference in expected["gradients"].items():
            assert relative(actual["gradients"][name], reference) <= TOLERANCE, name


@parametrize(
    [("qwen2", name, "deferred") for name in layouts_of("qwen2")] + [(EXPERTS, "EP=2", "deferred")],
    {("qwen2", "CP=2", "deferred")},
)
def test_a_corrected_step_of_one_update_runs_forward_once_and_equals_one_that_scores_first(
    results, model, layout, what
):
    for recipe in DEFERRED:
        expected, actual = results[model, "reference", what][recipe, False], results[model, layout, what][recipe, True]
        assert (expected["passes"], actual["passes"]) == (2, 1), recipe
        assert expected["metrics"]["mismatch/mean"] > 0.1, "the engine agrees, so any correction would do"
        # The experts' load differs between layouts also where both score first.
        scored_first = results[model, layout, what][recipe, False]["metrics"]
        load = {name: value for name, value in scored_first.items() if name.startswith("experts/")}
        assert actual["metrics"] == pytest.approx(expected["metrics"] | load, rel=1e-5, abs=1e-6), recipe
        assert actual["loss again"] == actual["metrics"]["optim/loss"], recipe
        assert (actual["columns"] - expected["columns"]).abs().max() < 1e-5, recipe
        for name, reference in expected["gradients"].items():
            assert relative(actual["gradients"][name], reference) <= TOLERANCE, (recipe, name)


@pytest.mark.parametrize("layout", ["DP=2", "TP=2 SP padded", "PP=2", "CP=2"])
@pytest.mark.parametrize(("model", "what"), [(DENSE[0], "own")])
def test_a_users_functions_give_the_gradients_of_the_built_in_recipes_on_one_rank(results, model, layout, what):
    for recipe, gradients in results[model, layout, what].items():
        for name, reference in results[model, "reference", what][recipe.removeprefix("own ")].items():
            assert relative(gradients[name], reference) <= TOLERANCE, (recipe, name)


@steps("update", "lora")
def test_the_distributed_optimizer_moves_the_weights_alike(results, model, layout, what):
    expected, actual = results[model, "reference", what], results[model, layout, what]
    assert actual["grad_norm"] == pytest.approx(expected["grad_norm"], rel=1e-5)
    for name, reference in expected["gradients"].items():
        if (
            name.endswith(BUFFERS)
            or what == "lora"
            and (".experts." in name or not name.endswith("_proj.weight") or name.endswith(NOT_ADAPTED))
        ):
            assert not reference.any() and not actual["gradients"][name].any(), name
            continue
        assert relative(actual["gradients"][name], reference) <= 1e-4, name  # the weights' own rounding


@parametrize(
    REPLAYS, {(EXPERTS, "EP=2", "replay"), (BIASED_EXPERTS, "CP=2", "replay"), ("deep", "PP=3 VPP=2", "replay")}
)
def test_updates_go_through_the_experts_that_the_step_began_with(results, model, layout, what):
    expected, actual = results[model, "reference", what], results[model, layout, what]
    # With these routers, transformers' fp32 gradients of gpt-oss are up to 7.7e-6 from its float64 ones.
    rounding = 2 * 7.7e-6 if model == BIASED_EXPERTS else 0.0
    for way in ("replayed", "free"):
        same_tokens = "CP=" in layout or "unshared" in layout  # others share prompts
        assert torch.equal(actual[way]["load"], expected[way]["load"]) == same_tokens
        assert len(actual[way]["load"].sum(1).unique()) == 1
        assert actual[way]["loss"] == pytest.approx(expected[way]["loss"], rel=1e-5, abs=1e-6)
        for name, reference in expected[way]["gradients"].items():
            assert relative(actual[way]["gradients"][name], reference) <= max(tolerance_of(name), rounding), name
    before, after = (expected[way]["load"] for way in ("replayed", "free"))
    assert (before - after).abs().sum() > 0.1 * before.sum(), "the routers chose alike, so nothing was replayed"


@pytest.mark.parametrize("layout", ["TP=2 SP padded", "PP=2", pytest.param("TP=2 SP PP=2", marks=pytest.mark.full)])
@pytest.mark.parametrize(("model", "what"), [(EXPERTS, "balance")])
def test_what_evens_out_the_work_of_experts_does_not_depend_on_who_shares_their_tokens(results, model, layout, what):
    expected, actual = results[model, "reference", what], results[model, layout, what]
    for name, reference in expected["gradients"].items():
        assert relative(actual["gradients"][name], reference) <= TOLERANCE, name


@steps("empty")
def test_a_step_without_samples_or_with_a_gradient_that_is_no_number_moves_nothing_on_any_rank(
    results, model, layout, what
):
    result = results[model, layout, what]
    assert min(result["tensors"]) > 0
    assert [names for names in result["changed"] if names] == []


def is_idle(model: str, name: str, *gradients: torch.Tensor) -> bool:
    """Of the eight experts of a layer of these models, some get no token under either layout."""
    return family_of(model).latent and ".experts." in name and not any(gradient.any() for gradient in gradients)


def tolerance_of(name: str) -> float:
    """Gemma 4's expert scales have gradients that nearly cancel: transformers' own are off by up to 1.4e-5 in fp32."""
    return 2 * 1.4e-5 if name.endswith("per_expert_scale") else TOLERANCE


def relative(actual: torch.Tensor, expected: torch.Tensor) -> float:
    return float((actual - expected).abs().max() / expected.abs().max())
