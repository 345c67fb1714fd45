"""recipe.group_hook: where its samples go, what they count in, and its limits."""

import asyncio
import sys
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from test_rounds import Steps, letters
from test_selection import config_of, folder, function, prompt, sample  # noqa: F401, the fixture

from megarl.batches.batching import Rules, make_plan
from megarl.batches.samples import SelectedSamples
from megarl.data.chat.tokenizer import load_tokenizer
from megarl.loop.preflight.functions import try_functions
from megarl.monitoring.metrics import added_metrics, sample_metrics
from megarl.planner.step_time import Lengths, sampled_responses
from megarl.rollout.callbacks import Callbacks, RunControl
from megarl.rollout.group_hook import GroupHook
from megarl.rollout.rounds import sample_step
from megarl.rollout.selection import credit_step
from megarl.runtime.messages.harmful import Harmful
from megarl.runtime.messages.terminal import HarmfulFinding, accepting
from megarl.types import RewardStatus, Rollout, SampleGroup, UserError

DATA = {"train": "arithmetic", "chat_template": False, "prompt_template": "{problem}", "system_prompt": None}
EXAMPLES = Path(__file__).parents[2] / "examples/own_algorithm"
PLAIN = {"model": {"path": "built-in"}, "data": DATA}


@pytest.fixture(scope="module")
def tokenizer():
    return load_tokenizer(config_of(PLAIN).model.path)


def hook(code):
    return function(f"{code}\nfrom megarl.algorithms import Given, Resample")


def rescued(tokenizer, recipe, verdicts, barriers=True):
    """A step whose prompts' own samples have these verdicts, and whose added samples are correct."""
    steps = Steps(recipe, lambda name, index: verdicts[index], prompts_per_step=3)
    config = steps.config.model_copy(update={name: getattr(config_of(PLAIN), name) for name in PLAIN})

    async def draw(prompts, seed, **more):
        groups = await steps.sampler.sample(prompts, seed=seed, **more)
        for added in (each for group in groups for each in group.samples if seed[0] == "added"):
            added.status = RewardStatus.CORRECT
        return groups

    hook = GroupHook(config, tokenizer)
    return config, asyncio.run(sample_step(config, steps.prompts, 0, draw, barriers=barriers, hook=hook))


@pytest.mark.parametrize("barriers", [True, False])
@pytest.mark.parametrize("backfill", ["none", "resample"])
def test_a_rescued_group_is_learned_from_and_stays_all_wrong_in_the_metrics(tokenizer, backfill, barriers):
    recipe = {"name": "reinforce_rej", "backfill": backfill, "group_hook": hook("lambda: [Given('1'), Resample('2')]")}
    config, rollout = rescued(tokenizer, recipe, "wwww", barriers)
    assert [letters(group.samples) for group in rollout.groups] == ["wwwwcc"] * 3 and not rollout.replaced
    assert [(s.index, s.off_policy) for s in rollout.groups[0].added] == [(4, True), (5, False)]
    credit = credit_step(config, rollout, 0)
    assert credit.advantages.tolist() == [-1, -1, -1, -1, 1, 1] * 3
    metrics = sample_metrics(rollout, make_plan(SelectedSamples(rollout.groups, credit), Rules(1, 1000)), 0)
    counts = [metrics[name] for name in ("reward/pass_rate", "groups/all_wrong", "samples/generated", "samples/kept")]
    assert counts == [0, 1, 15, 18]
    assert added_metrics(rollout) == {"added/groups": 1, "added/samples": 6, "added/skipped": 0, "added/correct": 1}


@pytest.mark.parametrize("under_original", [True, False])
def test_a_resampled_response_is_trained_under_the_prompt_that_the_hook_chooses(tokenizer, under_original):
    recipe = {"name": "grpo", "group_hook": hook(f"lambda: Resample('1+2=', under_original={under_original})")}
    config, rollout = rescued(tokenizer, recipe, "wwww")
    batch = SelectedSamples(rollout.groups, credit_step(config, rollout, 0)).select(np.array([4])).batch()
    assert batch.tokens[:-2].tolist() == ([0] if under_original else tokenizer("1+2=")["input_ids"])
    assert batch.mask.sum() == 2 and batch.drawn_mask.sum() == 0


def resampled_under(tokenizer, template, fields):
    """The tokens from which Resample('3+1+2=') samples for the problem 1+2=."""
    config = config_of(
        PLAIN | {"data": DATA | {"prompt_template": template}}, group_hook=hook("lambda: Resample('3+1+2=')")
    )
    group = SampleGroup(replace(prompt(), text="1+2=", fields=fields), [sample("wrong")])
    (addition,) = GroupHook(config, tokenizer).additions(group, 0, {})
    return addition.prompt.token_ids.tolist()


def test_a_resample_reaches_a_template_that_shows_the_problem_by_its_column(tokenizer):
    tokens = resampled_under(tokenizer, "{row.level}+{row.question}", {"level": "7", "question": "1+2="})
    assert tokens == tokenizer("7+3+1+2=")["input_ids"]


def test_a_resample_that_the_template_would_not_show_is_refused(tokenizer):
    with pytest.raises(UserError, match=r"unusable Resample.*add \{problem\} to data.prompt_template"):
        resampled_under(tokenizer, "{row.level}", {"level": "7"})


def test_the_hook_sees_the_whole_pools_pass_rate_after_adaptive_sampling(tokenizer):
    code = "lambda pool_pass_rate, correct: (None, {'pool': pool_pass_rate[0], 'group': correct.float().mean()})"
    config, rollout = rescued(tokenizer, {"name": "reinforce_ada", "group_hook": hook(code)}, "w" * 30 + "cc")
    assert credit_step(config, rollout, 0).metrics == {"custom/f/pool": 2 / 32, "custom/f/group": 0.5}


@pytest.mark.parametrize(
    ("requests", "counts", "skipped", "limit"),
    [
        ("[Resample('1', 2), Resample('2', 2), Given('3')]", [2, 1], 2, "recipe.max_added=3"),
        ("[Resample('1' * 9999), Given('3')]", [1], 1, "data.max_prompt_tokens"),
        ("Given([3] * 99999)", [], 1, "rollout.max_response_tokens"),
    ],
)
def test_what_exceeds_a_limit_is_left_out_with_a_warning(tokenizer, capsys, requests, counts, skipped, limit):
    config, group = (
        config_of(PLAIN, group_hook=hook(f"lambda: {requests}"), max_added=3),
        SampleGroup(prompt(), [sample("wrong")]),
    )
    assert [addition.count for addition in GroupHook(config, tokenizer).additions(group, 0, {})] == counts
    assert group.skipped_additions == skipped and limit in capsys.readouterr().err


@pytest.mark.parametrize(
    ("request_code", "words"),
    [
        ("'a solution'", "expected Resample or Given"),
        ("Given([])", "a text, or token ids"),
        ("Given([10**6])", "token ids below"),
        ("Given([3, 4], logprobs=[0.0])", "a finite log-prob for each"),
        ("Given('1', score=float('nan'))", "unusable Given"),
        ("Resample(None)", "it takes a text"),
    ],
)
def test_an_unusable_request_is_refused_before_the_run(tokenizer, request_code, words):
    with pytest.raises(UserError, match=f"group_hook=written:f .*{words}"):
        try_functions(config_of(PLAIN, group_hook=hook(f"lambda: {request_code}")), [prompt()], tokenizer)


def test_a_plan_counts_all_that_a_hook_may_add():
    plain, hooked = config_of(), config_of(group_hook="unread:hook", max_added=3)
    lengths = Lengths.assumed(plain)
    assert sampled_responses(hooked, lengths) - sampled_responses(plain, lengths) == 3 * plain.schedule.prompts_per_step


def test_a_given_text_ends_its_turn_and_given_token_ids_are_used_as_they_are(tokenizer):
    config = config_of(PLAIN, group_hook=hook("lambda: [Given('12'), Given([3, 4])]"))
    additions = GroupHook(config, tokenizer).additions(SampleGroup(prompt(), [sample("wrong")]), 0, {})
    expected = [[*tokenizer("12")["input_ids"], tokenizer.eos_token_id], [3, 4]]
    assert [addition.response.token_ids.tolist() for addition in additions] == expected


@pytest.mark.processes
@pytest.mark.parametrize(
    ("code", "warns"),
    [
        ("lambda rows: Given(rows[0]['solution'])", True),
        ("lambda rows: Given(rows[0]['solution'], score=1)", False),
        ("None\nfrom luffy import reference as f", False),
        ("lambda responses: Given(responses[0])", False),
    ],
)
def test_the_trial_grades_given_responses_on_real_rows(tokenizer, capsys, monkeypatch, code, warns):
    monkeypatch.syspath_prepend(EXAMPLES)
    rows = [replace(prompt(), answer="3", row={"solution": "1+2=3"})] * 3
    with accepting([Harmful.REJECTED_SOLUTIONS]):
        try_functions(config_of(PLAIN, group_hook=hook(code)), rows, tokenizer)
    assert ("rejects 3 of 3 responses" in capsys.readouterr().err) == warns


def test_a_run_stops_once_most_of_its_given_responses_are_rejected_and_not_at_a_bad_stretch(tokenizer):
    group_hook = GroupHook(config_of(PLAIN, group_hook=hook("lambda: Given('1')")), tokenizer)
    (addition,) = group_hook.additions(SampleGroup(prompt(), [sample("wrong")]), 0, {})
    for status in ["correct", "correct", "wrong"] * 100 + ["no_answer"] * 64:
        group_hook.join(addition, sample(status))
    with pytest.raises(HarmfulFinding, match="rejects 216 of 416 responses"):
        for _ in range(64):
            group_hook.join(addition, sample("no_answer"))


@pytest.mark.parametrize("environment", [None, "calculator"])
def test_the_replay_example_replays_responses_without_copying_them_but_no_episodes(
    tokenizer, capsys, monkeypatch, environment
):
    monkeypatch.syspath_prepend(EXAMPLES)
    monkeypatch.delitem(sys.modules, "replay", raising=False)
    sections = {"run": {"callbacks": ["replay:remember"]}, "environment": {"name": environment}}
    config = config_of(PLAIN | sections, group_hook="replay:replay")
    callbacks, stored = Callbacks(config, states := {}), []
    success, failed = sample("correct"), SampleGroup(prompt(), [sample("wrong")])
    for group in (SampleGroup(prompt(), [success]), failed):
        callbacks.after_step(RunControl(Path()), 1, {}, Rollout([group]))
        stored.append(states["replay:remember"]["successes"][prompt().id])
    assert stored[0] is stored[1]
    replayed = [
        added.response.token_ids.tolist() for added in GroupHook(config, tokenizer).additions(failed, 1, states)
    ]
    assert replayed == ([] if environment else [success.response_ids.tolist()])
    assert ("the environment's turns" in capsys.readouterr().err) == failed.skipped_additions == bool(environment)


def test_a_state_of_very_many_values_gets_a_warning(capsys):
    config = config_of({"run": {"callbacks": [function("lambda state: state.update(tokens=[7] * 1_000_001)")]}})
    Callbacks(config, {}).after_step(RunControl(Path()), 1, {}, Rollout([]))
    assert "store each long list as one string" in capsys.readouterr().err


@pytest.mark.parametrize(
    "code",
    [
        "lambda: asyncio.run(asyncio.sleep(0, Given('1')))\nimport asyncio",  # which fails on a running loop's thread
        "0\nimport asyncio\nALL = asyncio.Barrier(3)\n"
        "async def f(): await asyncio.wait_for(ALL.wait(), 30); return Given('1')",
    ],
)
@pytest.mark.parametrize("barriers", [True, False])
def test_a_hook_runs_beside_the_engines_event_loop_and_an_async_one_on_all_groups_at_once(tokenizer, code, barriers):
    _, rollout = rescued(tokenizer, {"name": "grpo", "group_hook": hook(code)}, "wwww", barriers)
    assert [letters(group.samples) for group in rollout.groups] == ["wwwwc"] * 3
