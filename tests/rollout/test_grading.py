"""Responses are read and graded while others are still generated."""

import asyncio
import gc
import time
import weakref
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial

import numpy as np
import pytest

from megarl.config import parse_config
from megarl.data.generators import arithmetic
from megarl.rewards.pool import RewardPool
from megarl.rollout.decoding import Reader
from megarl.rollout.engines.messages import Response
from megarl.rollout.grading import Grading
from megarl.types import Prompt, RewardStatus


@pytest.fixture
def begin(tmp_path):
    """Grades responses to the prompts that it is given."""
    config = parse_config(
        {"model": {"path": str(tmp_path)}, "data": {"train": "arithmetic"}, "reward": {"name": "math"}}
    )
    with RewardPool() as rewards, ThreadPoolExecutor(1) as thread:
        yield partial(Grading, Reader(config, arithmetic.tokenizer()), rewards, thread)


def response(text, finish_reason="stop"):
    ids = arithmetic.tokenizer()(text, add_special_tokens=False)["input_ids"]
    return Response(
        np.array(ids, np.int32), np.zeros(len(ids), np.float32), finish_reason, np.zeros(len(ids), np.int32)
    )


def answering(*answers):
    return [Prompt(str(i), "What is $5+7$?", np.array([1]), answer, "") for i, answer in enumerate(answers)]


def test_verdicts_are_in_the_order_of_the_requests_whatever_arrived_first(begin):
    grading = begin(answering("4", "5", "6", "7"))
    texts = ["\\boxed{4}", "\\boxed{4}", "6", "\\boxed{7}"]
    for place in (2, 0, 3, 1):
        grading.put(place, response(texts[place], "length" if place == 3 else "stop"))
    graded = asyncio.run(grading.results())
    assert [text for text, _ in graded] == texts
    assert [verdict.status.value for _, verdict in graded] == ["correct", "wrong", "no_answer", "truncated"]


def test_in_distillation_only_prompts_with_an_answer_are_graded(begin):
    grading = begin(answering("", "", "4"), only_answered=True)
    for place, reason in enumerate(("stop", "length", "stop")):
        grading.put(place, response("\\boxed{4}", reason))
    assert [verdict.status for _, verdict in asyncio.run(grading.results())] == ["no_answer", "truncated", "correct"]


def test_a_response_is_graded_before_the_others_have_arrived(begin):
    grading = begin(answering("4", "5"))
    grading.put(1, response("\\boxed{5}"))
    deadline = time.monotonic() + 60
    while not grading.graded:
        assert time.monotonic() < deadline
        time.sleep(0.01)
    grading.put(0, response("\\boxed{5}"))
    assert [verdict.status for _, verdict in asyncio.run(grading.results())] == [
        RewardStatus.WRONG,
        RewardStatus.CORRECT,
    ]


def test_an_error_while_grading_is_raised_where_the_results_are_wanted(begin):
    grading = begin(answering("4"))
    grading.put(1, response("\\boxed{5}"))  # there is no such answer
    with pytest.raises(IndexError):
        asyncio.run(grading.results())


@pytest.mark.parametrize(
    ("turns", "status"),
    [
        (["12}"], "correct"),  # the prompt has opened the box
        (["3}", "~", "12}"], "no_answer"),  # which is the first turn's
        (["3}", "~", "\\boxed{12}", "="], "correct"),  # the environment's last word is no answer
        (["~"], "no_answer"),
    ],
)
def test_of_several_turns_the_policys_last_is_judged_as_the_prompt_began_it(tmp_path, turns, status):
    """The policy has every other turn."""
    data = {"train": "arithmetic", "prompt_template": "{problem}\\boxed{"}
    config = parse_config({"model": {"path": str(tmp_path)}, "data": data, "reward": {"name": "math"}})
    parts = [response(turn).token_ids for turn in turns]
    sampled = np.concatenate([np.full(len(part), i % 2 == 0 and turns != ["~"]) for i, part in enumerate(parts)])
    whole = replace(response("".join(turns)), sampled=sampled)
    with RewardPool() as rewards, ThreadPoolExecutor(1) as thread:
        grading = Grading(Reader(config, arithmetic.tokenizer()), rewards, thread, answering("12"))
        grading.put(0, whole)
        ((_, verdict),) = asyncio.run(grading.results())
    assert verdict.status == status


def test_a_graded_batch_is_freed_without_the_garbage_collector(tmp_path):
    config = parse_config(
        {"model": {"path": str(tmp_path)}, "data": {"train": "arithmetic"}, "reward": {"name": "math"}}
    )
    gc.disable()
    try:
        with RewardPool() as rewards, ThreadPoolExecutor(1) as thread:
            grading = Grading(Reader(config, arithmetic.tokenizer()), rewards, thread, answering("12"))
            grading.put(0, response("\\boxed{12}"))
            asyncio.run(grading.results())
        alive = weakref.ref(grading)
        del grading
        assert not alive()
    finally:
        gc.enable()
