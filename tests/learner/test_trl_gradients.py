"""On identical samples, the learner's gradients are those of TRL's GRPOTrainer, SDPOTrainer and AsyncGRPOTrainer.

Each side computes its own advantages, old log-probs and AdamW step, and makes two updates on one batch: the first is
on-policy, the second clips. `make trl` installs TRL; `pytest -rP` shows the differences.
"""

import json
import os
import subprocess
import sys
from importlib.machinery import PathFinder
from pathlib import Path
from typing import NamedTuple

import numpy as np
import pytest
import torch
from layout_ranks import gradients_of
from transformers import AutoModelForCausalLM, AutoTokenizer

from megarl.algorithms.credit import credit_groups
from megarl.batches.samples import SelectedSamples
from megarl.config import parse_config
from megarl.data.generators import arithmetic
from megarl.learner.learner import Learner
from megarl.learner.scatter import scatter
from megarl.models.family import read_hf_config
from megarl.monitoring.metrics import update_metrics
from megarl.rewards.boxes import boxed_answer
from megarl.rollout.teacher.prompts import TeacherPrompts
from megarl.types import Prompt, RewardStatus, Sample, SampleGroup

pytestmark = [pytest.mark.processes, pytest.mark.full]

MODEL = str(Path(__file__).parents[2] / "megarl/data/base_model")
PROMPTS, SAMPLES, LIMIT, TEMPERATURE = 16, 8, 10, 0.9
LR, EPS = 2e-3, 1e-3  # with the usual epsilon, Adam's first step turns the rounding of a tiny gradient into a full step
BOUND = 1e-4
TRL_EPS = {"scale_eps": 1e-4}  # what TRL adds to a group's standard deviation; megarl's recipes add 1e-6


class Case(NamedTuple):
    recipe: dict
    trl: dict
    mixed_only: bool = False  # the batch after DAPO's dynamic sampling, which TRL doesn't have


DAPO = {"loss_type": "dapo", "epsilon_high": 0.28}
CASES = {
    "grpo": Case({"name": "grpo", **TRL_EPS}, {"loss_type": "grpo"}),
    "dapo": Case({"name": "dapo", **TRL_EPS}, DAPO, mixed_only=True),
    "dr_grpo": Case({"name": "dr_grpo"}, {"loss_type": "dr_grpo", "scale_rewards": "none"}),
    "grpo with KL": Case(
        {"name": "grpo", "kl_coef": 0.04, "kl_estimator": "k3_ratio", **TRL_EPS}, {"loss_type": "grpo", "beta": 0.04}
    ),
    "dapo unfiltered": Case({"name": "dapo", "group_filter": "none", "backfill": "none", **TRL_EPS}, DAPO),
    "TRL's defaults": Case({"name": "grpo", "aggregation": "token_mean", **TRL_EPS}, {}),
}


@pytest.fixture(scope="module")
def drawn():
    """Groups of the built-in model's own responses, as plain values."""
    model, tokenizer, groups = AutoModelForCausalLM.from_pretrained(MODEL), arithmetic.tokenizer(), []
    end = tokenizer.eos_token_id
    with torch.random.fork_rng():
        torch.manual_seed(0)
        for problem in arithmetic.problems(0, 4 * PROMPTS, "train"):
            ids = tokenizer(problem.question)["input_ids"]
            sampling = {"do_sample": True, "temperature": TEMPERATURE, "top_k": 0, "max_new_tokens": LIMIT}
            responses = model.generate(torch.tensor([ids] * SAMPLES), **sampling)[:, len(ids) :].tolist()
            responses = [row[: row.index(end) + 1] if end in row else row for row in responses]
            right = [row[-1] == end and boxed_answer(tokenizer.decode(row)) == problem.answer for row in responses]
            samples = [{"ids": row, "correct": correct} for row, correct in zip(responses, right, strict=True)]
            groups.append({"prompt": problem.question, "ids": ids, "samples": samples})
    return groups


def is_mixed(group):
    return len({sample["correct"] for sample in group["samples"]}) == 2


def batch_of(case, drawn):
    groups = [group for group in drawn if is_mixed(group) or not case.mixed_only][:PROMPTS]
    lengths = {len(sample["ids"]) for group in groups for sample in group["samples"]}
    assert len(groups) == PROMPTS and all(map(is_mixed, groups)) == case.mixed_only
    assert {LIMIT - 1, LIMIT} < lengths, "the overlong penalty is 0, partial and full"
    return groups


@pytest.fixture(scope="module")
def by_trl(request, drawn, tmp_path_factory):
    """Case -> (the gradients of both updates, their shares of clipped tokens)."""
    shared = {"max_completion_length": LIMIT, "temperature": TEMPERATURE, "max_grad_norm": 0.0}
    shared |= {"learning_rate": LR, "adam_epsilon": EPS, "weight_decay": 0.0}
    jobs = {
        name: {"model": MODEL, "groups": batch_of(case, drawn), "settings": shared | case.trl}
        | {"wrong_reward": -1.0 if is_dapo else 0.0, "overlong_cache": LIMIT // 5 if is_dapo else 0}
        for name, case in CASES.items()
        for is_dapo in [case.recipe["name"] == "dapo"]
    }
    return run_trl(request, "trl_updates.py", jobs, tmp_path_factory.mktemp("trl"))


def run_trl(request, script, jobs, folder):
    path = [str(Path(sys.prefix, "trl")), *filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))]
    if not PathFinder.find_spec("trl", path):
        (pytest.fail if request.config.getoption("require_programs") else pytest.skip)("needs TRL: make trl")
    (folder / "jobs.json").write_text(json.dumps(jobs))
    command = [sys.executable, Path(__file__).with_name(script), folder / "jobs.json", folder / "out.pt"]
    offline = {"HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_TELEMETRY": "1", "PYTHONPATH": os.pathsep.join(path)}
    done = subprocess.run(command, env=os.environ | offline, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stderr[-6000:]
    return torch.load(folder / "out.pt")


def as_group(group):
    samples = []
    for i, sample in enumerate(group["samples"]):
        ids, ended = np.array(sample["ids"], np.int32), sample["ids"][-1] == arithmetic.VOCABULARY.index(arithmetic.EOS)
        status = RewardStatus.CORRECT if sample["correct"] else RewardStatus.WRONG if ended else RewardStatus.TRUNCATED
        logprobs, versions = np.zeros(len(ids), np.float32), np.zeros(len(ids), np.int32)  # these recipes read neither
        samples.append(Sample(i, ids, logprobs, "", "stop" if ended else "length", versions, status))
    return SampleGroup(Prompt(group["prompt"], group["prompt"], np.array(group["ids"], np.int32), "", ""), samples)


def by_megarl(mesh, recipe, groups):
    """The same as of TRL, by the calls of the training loop."""
    config = parse_config(
        {
            "model": {"path": MODEL},
            "data": {"train": "arithmetic", "max_prompt_tokens": 16},
            "recipe": recipe,
            "schedule": {"prompts_per_step": PROMPTS, "samples_per_prompt": SAMPLES, "epochs": 2},
            "optim": {"lr": LR, "eps": EPS, "weight_decay": 0.0, "grad_clip": 1e9},
            "learner": {"micro_batch_tokens": 400},
            "rollout": {"max_response_tokens": LIMIT, "temperature": TEMPERATURE},
        }
    )
    learner = Learner(config, config.recipe, read_hf_config(MODEL), mesh, temperature=TEMPERATURE)
    groups = [as_group(group) for group in groups]
    rank_batch = scatter(learner, SelectedSamples(groups, credit_groups(config.recipe, groups, LIMIT)), to_learn=True)
    gradients, clipped = [], []
    for share in learner.updates(learner.annotate(rank_batch, defer_first=True)):
        learner.backward(share)
        gradients.append(gradients_of(learner.policy, learner))
        metrics = update_metrics(config.recipe, [learner.update(share, 0)], mesh)
        clipped.append((metrics["ratio/clipped_low"], metrics["ratio/clipped_high"]))
    return gradients, clipped


def difference(found, expected):
    """The largest relative L2 difference of a weight's gradient."""
    assert found.keys() == expected.keys()
    return max(float((found[name] - gradient).norm() / gradient.norm()) for name, gradient in expected.items())


@pytest.mark.parametrize("name", CASES)
def test_gradients_are_those_of_trl_on_policy_and_with_clipping(mesh, drawn, by_trl, name):
    found, clipped = by_megarl(mesh, CASES[name].recipe, batch_of(CASES[name], drawn))
    expected, clipped_by_trl = by_trl[name]
    differences = [difference(*pair) for pair in zip(found, expected, strict=True)]
    print(f"| {name} | {differences[0]:.1e} | {differences[1]:.1e} | {clipped_by_trl[1]:.0%} |")
    assert max(differences) < BOUND
    assert clipped[0] == (0, 0) and clipped_by_trl[0] == 0
    assert min(clipped[1]) > 0.01 and clipped_by_trl[1] > 0.02, "the second update clips on both sides"


@pytest.mark.parametrize("name", ["grpo", "dapo"])
def test_the_default_epsilon_differs_by_no_more_than_its_share_of_a_standard_deviation(mesh, drawn, by_trl, name):
    (found, _), _ = by_megarl(mesh, name, batch_of(CASES[name], drawn))
    differs = difference(found, by_trl[name][0][0])
    print(f"| {name}, scale_eps=1e-6 | {differs:.1e} |")
    assert 2e-5 < differs < 1e-4 / SAMPLES**-0.5 + 2e-5  # one correct sample gives the smallest standard deviation


@pytest.mark.parametrize(
    ("name", "change", "update"),
    [("grpo", {"aggregation": "token_mean"}, 0), ("dapo", {"overlong": "none"}, 0), ("dapo", {"clip_high": 0.2}, 1)],
)
def test_the_comparison_notices_another_recipe(mesh, drawn, by_trl, name, change, update):
    found, _ = by_megarl(mesh, CASES[name].recipe | change, batch_of(CASES[name], drawn))
    assert difference(found[update], by_trl[name][0][update]) > 100 * BOUND


def with_top_logprobs(groups, k):
    """Return the groups as megarl's, as if a copy of the model with noisy weights had sampled them."""
    sampler, noise = AutoModelForCausalLM.from_pretrained(MODEL).requires_grad_(False), torch.Generator().manual_seed(1)
    for weight in sampler.parameters():
        weight += 0.2 * weight.std() * torch.randn(weight.shape, generator=noise)
    groups = [as_group(group) for group in groups]
    for prompt, sample in [(group.prompt.token_ids, sample) for group in groups for sample in group.samples]:
        context = torch.from_numpy(np.concatenate([prompt, sample.response_ids])).long()
        logprobs = sampler(context[None]).logits[0, len(prompt) - 1 : -1].log_softmax(-1)
        sample.rollout_logprobs = logprobs.gather(1, context[-len(logprobs) :, None])[:, 0].numpy()
        sample.top_logprobs, sample.top_ids = (values.numpy() for values in logprobs.topk(k))
    return groups


def test_the_gradient_of_score_centering_is_that_of_trl(request, mesh, drawn, tmp_path):
    """TRL's defaults: masked importance sampling within 0.5 and 5, and eight log-probs."""
    groups = with_top_logprobs([group for group in drawn if is_mixed(group)][:PROMPTS], 8)
    fields = {"name": "grpo", "aggregation": "token_mean", "mismatch": "token_icepop"}
    given = {"model": {"path": MODEL}, "data": {"train": "arithmetic", "max_prompt_tokens": 16}}
    found = {}
    for is_centered in (True, False):
        config = parse_config(given | {"recipe": fields | {"score_centering": is_centered}})
        learner = Learner(config, config.recipe, read_hf_config(MODEL), mesh)
        credit = credit_groups(config.recipe, groups, LIMIT)
        rank_batch = scatter(learner, SelectedSamples(groups, credit), to_learn=True)
        learner.backward(*learner.updates(learner.annotate(rank_batch, defer_first=True)))
        found[is_centered] = gradients_of(learner.policy, learner)
    pairs = [(group.prompt, sample) for group in groups for sample in group.samples]
    samples = [
        {"prompt": prompt.token_ids.tolist(), "ids": sample.response_ids.tolist(), "advantage": advantage}
        | {"logprobs": sample.rollout_logprobs.tolist(), "top_ids": sample.top_ids.tolist()}
        | {"top_logprobs": sample.top_logprobs.tolist()}
        for (prompt, sample), advantage in zip(pairs, credit.advantages.tolist(), strict=True)
    ]
    job = {"model": MODEL, "samples": samples, "low": 0.5, "high": 5.0}
    expected, metrics = run_trl(request, "trl_centering.py", {"centered": job}, tmp_path)["centered"]
    differences = [difference(found[is_centered], expected) for is_centered in (True, False)]
    print(f"| score centering | {differences[0]:.1e} | without it: {differences[1]:.1e} |")
    assert metrics["sampling/masked_mean"][0] > 0.01, "no weight is masked, so there is no drift to cancel"
    assert differences[0] < BOUND and differences[1] > 100 * BOUND


SDPO = {  # TRL's own prompts have other blank lines than those of the authors' config
    "reprompt_template": "{prompt}{solution}{feedback}\n\nCorrectly solve the original question.",
    "solution_template": "\nCorrect solution:\n\n{successful_previous_attempt}",
    "feedback_template": "\nThe following is feedback from your unsuccessful earlier attempt:\n\n{feedback_raw}",
    "include_environment_feedback": True,
    "environment_feedback_only_without_solution": True,
    "distillation_mode": "sampled_token",
    "temperature": TEMPERATURE,
}


def test_the_gradient_of_sdpo_is_that_of_trl(request, mesh, drawn, tmp_path):
    """Each side chooses and tokenizes its own teacher prompts: a correct sibling, feedback, or none."""
    tokenizer = AutoTokenizer.from_pretrained(MODEL)
    with_one_correct = next(group for group in drawn if sum(sample["correct"] for sample in group["samples"]) == 1)
    given = [with_one_correct, *drawn[: PROMPTS - 1]]
    given = [group | {"feedback": f"{i}" if i % 2 else ""} for i, group in enumerate(given)]
    expected = run_trl(request, "trl_sdpo.py", {"model": MODEL, "groups": given, "settings": SDPO}, tmp_path)

    def gradients(**fields):
        data = {"train": "arithmetic", "max_prompt_tokens": 16, "chat_template": False}
        recipe = {"name": "sdpo", "max_teacher_prompt_tokens": 200, **fields}
        rollout = {"max_response_tokens": LIMIT, "temperature": TEMPERATURE}
        config = parse_config({"model": {"path": MODEL}, "data": data, "recipe": recipe, "rollout": rollout})
        groups = [as_group(group) for group in given]
        for group, plain in zip(groups, given, strict=True):
            for sample in group.samples:
                sample.text = tokenizer.decode(sample.response_ids, skip_special_tokens=True)
                sample.extra = {"feedback": plain["feedback"]}
            TeacherPrompts(config, tokenizer).assign(group, 0, {})
        kinds = {(any(s.correct for s in g.samples), s.teacher_prompt_ids is None) for g in groups for s in g.samples}
        assert len(kinds) == 4, "groups with and without a correct response have samples with and without a prompt"
        learner = Learner(config, config.recipe, read_hf_config(MODEL), mesh, temperature=TEMPERATURE)
        rank_batch = scatter(learner, SelectedSamples(groups, credit_groups(config.recipe, groups, LIMIT)))
        rank_batch.batch.rollout_logprobs = learner.score(rank_batch.whole())[0]
        learner.backward(*learner.updates(learner.annotate(rank_batch)))
        return gradients_of(learner.policy, learner)

    differs = difference(gradients(aggregation="seq_mean_token_mean"), expected)
    print(f"| sdpo | {differs:.1e} |")
    assert differs < BOUND < difference(gradients(), expected) / 100
