"""Which prompts, states and probes the controller requests, with a sampler whose verdicts are known."""

import asyncio
import json
from collections import Counter
from concurrent.futures import Future
from contextlib import closing
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
from test_rounds import KnownVerdicts, ids

from megarl.config import parse_config
from megarl.data.prompts import Part, PromptSet
from megarl.rollout import controller as module
from megarl.rollout.skipping import PromptSkipper
from megarl.types import Prompt, UserError

SKIPPING = {"name": "grpo", "skip_zero_variance": True}


def run_at_once(coroutine):
    future = Future()
    with closing(asyncio.new_event_loop()) as loop:  # asyncio.run formats the whole result
        future.set_result(loop.run_until_complete(coroutine))
    return future


class _Sampler(KnownVerdicts):
    tasks, hook, has_barriers = {}, None, True
    pool = SimpleNamespace(start=run_at_once, busy_seconds=lambda: [0], restarts=0, take_metrics=dict)
    complete = review = discard = staticmethod(lambda *_: None)

    async def sample(self, *arguments, step, **named):
        groups = await super().sample(*arguments, **named)
        for sample in (sample for group in groups for sample in group.samples):
            sample.weight_versions[:] = step
        return groups


class _Rows:
    """The first 8 prompts are of the source `small`. It counts how many prompts would have been tokenized."""

    def __init__(self, size):
        self.size, self.reads = size, 0

    def __len__(self):
        return self.size

    def __getitem__(self, place):
        self.reads += 1
        return Prompt(str(place), "", np.zeros(1, np.int32), "", "small" if place < 8 else "large")


def config_of(recipe, staleness=0, count=8, **rollout):
    schedule = {"prompts_per_step": count, "samples_per_prompt": 2, "max_staleness": staleness}
    recipe = recipe | ({"mismatch": "token_tis"} if staleness else {})
    sections = {"run": {"steps": 999}, "recipe": recipe, "schedule": schedule, "rollout": rollout}
    return parse_config({"model": {"path": "unused"}, "data": {"train": "arithmetic"}, **sections})


@pytest.fixture
def make(monkeypatch):
    async def probe(sampler, prompts, version):
        return [f"by version {version}"]

    def make(config, verdict=lambda name, index: "wc"[index * int(name) % 2], size=48, has_sources=False):
        """By default, odd prompts have mixed groups."""
        parts = (Part("small", range(8), 1), Part("large", range(8, size), 1)) if has_sources else ()
        monkeypatch.setattr(module, "_load_prompts", lambda *_: (PromptSet(_Rows(size), 0, parts), None))
        return module.RolloutController(config, {}, None, None, None, 1, lambda *_: _Sampler(verdict))

    monkeypatch.setattr(module, "sample_probe", probe)
    return make


def take(controller, step):
    rollout = controller.request_rollout(step).future.result()
    controller.accept(rollout, step)
    return rollout


def test_a_step_keeps_the_callbacks_state_of_when_it_was_requested(make):
    controller, seen = make(config_of({"name": "grpo"}, staleness=1)), []
    for step in range(4):
        controller.callback_states["counter"] = {"steps": step}
        rollout = take(controller, step)
        seen.append((rollout.requested_states["counter"]["steps"], rollout.states["counter"]["steps"]))
    assert seen == [(0, 0), (0, 1), (1, 2), (2, 3)]


def test_carried_over_responses_come_with_a_probe_of_the_current_weights(make):
    controller = make(config_of({"name": "grpo"}, staleness=1, weight_update="carry_over"))
    assert [take(controller, step).probe for step in range(2)] == [["by version 0"], ["by version 1"]]
    assert take(make(config_of({"name": "grpo"})), 0).probe == []


def test_retired_prompts_are_counted_and_a_source_that_runs_out_is_named(make, capsys):
    config = config_of({"name": "grpo", "retire_at": 1.0})
    controller = make(config, lambda name, index: "wc"[int(name) < 8], has_sources=True)
    shares = [take(controller, step).selection["prompts/retired"] for step in range(2)]
    assert shares == [0, 4 / 48] and not capsys.readouterr().err
    take(controller, 2)
    assert "prompts of small are retired" in capsys.readouterr().err


@pytest.mark.parametrize("backfill", [{}, {"backfill": "resample", "group_filter": "both"}])
def test_prompts_without_variance_are_rarely_sampled_again_and_return_once_they_have_it(make, backfill):
    controller = make(config_of(SKIPPING | backfill))

    def even_share(steps):
        rollouts = [take(controller, step) for step in steps]
        drawn = [ids(rollout.groups + rollout.replaced) for rollout in rollouts]
        assert all(len(set(names)) == len(names) >= 8 for names in drawn)
        return np.mean([int(name) % 2 == 0 for names in drawn[-20:] for name in names])

    assert 0 < even_share(range(30)) < 0.15
    controller.sampler.verdict = lambda name, index: "wc"[index * (int(name) + 1) % 2]
    assert even_share(range(30, 80)) > 0.7


def test_the_first_epoch_is_as_without_skipping_and_failed_grading_skips_nothing(make):
    plain, skipping = make(config_of({"name": "grpo"})), make(config_of(SKIPPING))
    assert all(ids(take(plain, step).groups) == ids(take(skipping, step).groups) for step in range(6))
    failing = make(config_of(SKIPPING), lambda name, index: "we"[index])
    assert [take(failing, step).selection for step in range(9)] == [{"prompts/skipped": 0}] * 9


def test_a_prompt_is_eligible_with_probability_a_tenth_and_then_a_hundredth(make):
    controller = make(config_of(SKIPPING, staleness=1, count=1500), lambda *_: "w", size=1500)
    skipped = [take(controller, step).selection["prompts/skipped"] for step in range(5)]
    assert skipped == [0, 0, pytest.approx(0.9, abs=0.024), *[pytest.approx(0.99, abs=0.008)] * 2]  # three sigma


def test_a_source_whose_prompts_are_all_skipped_keeps_its_share(make):
    controller = make(config_of(SKIPPING), lambda name, index: "wc"[index * (int(name) >= 8)], has_sources=True)
    for step in range(12):
        groups = take(controller, step).groups
        assert Counter(group.prompt.source for group in groups) == {"small": 4, "large": 4} and len({*ids(groups)}) == 8


@pytest.mark.parametrize("staleness", [0, 2])
def test_neither_a_resume_nor_a_discarded_step_changes_the_prompts(make, staleness):
    config = config_of(SKIPPING, staleness)
    whole, interrupted = make(config), make(config)
    for step in range(20):
        wrong = interrupted.request_rollout(step).future.result()
        wrong.groups = [replace(group, samples=group.samples[:1] * 2) for group in wrong.groups]
        interrupted.accept(wrong, step)
        interrupted.discard({0}, step)
        assert ids(take(interrupted, step).groups) == ids(take(whole, step).groups)
        state, interrupted = json.dumps(interrupted.skipper.state_dict()), make(config)
        interrupted.skipper.load_state_dict(json.loads(state))


def test_of_a_million_prompts_only_a_steps_own_are_read_and_the_state_is_small():
    skipper = PromptSkipper(config_of(SKIPPING), PromptSet(rows := _Rows(10**6), 0, shuffles=False))
    skipper._streaks[:] = np.random.default_rng(0).integers(0, 3, 10**6)
    assert len(skipper.prompts_for(0).at_step(0, 512, 0)) == rows.reads == 512
    assert len(json.dumps(skipper.state_dict())) < 400_000


@pytest.mark.parametrize("fields", [{"name": "raft"}, {"name": "reinforce"}, {"name": "ppo"}, {"length_penalty": 0.1}])
def test_a_recipe_that_learns_from_equal_scores_is_refused(fields):
    with pytest.raises(UserError, match="use recipe.skip_zero_variance=false"):
        config_of(SKIPPING | fields)
    assert not config_of(SKIPPING | fields | {"skip_zero_variance": False}).recipe.skip_zero_variance
