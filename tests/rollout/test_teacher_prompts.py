"""recipe.teacher_prompt: which prompt each sample gets, who sees feedback, and what is refused."""

import asyncio
import json
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import mock_teacher
import numpy as np
import pytest
from test_selection import folder, function, sample  # noqa: F401, the fixture
from transformers import AutoTokenizer, ByT5Tokenizer

from megarl.algorithms.trial import check_own
from megarl.config import parse_config
from megarl.config.shipped import BUILT_IN_MODEL
from megarl.data.loading import load_problems
from megarl.data.prompts import load_prompts
from megarl.loop.preflight.functions import try_functions
from megarl.loop.preflight.model import check_model
from megarl.loop.preflight.teacher_prompts import check_teacher_template
from megarl.rewards.pool import RewardPool
from megarl.rollout.graded import files_of, read_graded, write_graded
from megarl.rollout.teacher.prompts import TeacherPrompts, teacher_metrics
from megarl.rollout.teacher.served import Teacher, check_teacher
from megarl.runtime.messages.terminal import HarmfulFinding
from megarl.types import Prompt, Rollout, SampleGroup, UserError

BYTES = ByT5Tokenizer()  # it can write any text
DATA = {"train": "arithmetic", "chat_template": False, "prompt_template": "Q: {problem}\nA:", "max_prompt_tokens": 200}
BRANCHES = np.arange(4, dtype=np.int32)


def config_of(recipe, **sections):
    return parse_config({"model": {"path": "built-in"}, "data": DATA, "recipe": recipe} | sections)


def said(status, text="", feedback="", **more):
    return replace(sample(status, **more), text=text, extra={"feedback": feedback} if feedback else {})


def assigned(recipe, samples, **row):
    """The group, and the text of each sample's teacher prompt."""
    group = SampleGroup(Prompt("rows:1", "2+3?", np.array([7, 8], np.int32), "5", "rows", row=row), samples)
    TeacherPrompts(config_of(recipe), BYTES).assign(group, 0, {})
    ids = [sample.teacher_prompt_ids for sample in samples]
    return group, [None if own is None else BYTES.decode(own, skip_special_tokens=True) for own in ids]


def test_a_template_takes_the_place_of_the_problem_and_its_values_stay_text():
    recipe = {"name": "opsd", "teacher_prompt": r"{problem} \boxed{} {row.work.steps}"}
    group, texts = assigned(recipe, [said("wrong"), said("error"), said("correct")], work={"steps": "{problem}"})
    assert texts == [(text := "Q: 2+3? \\boxed{} {problem}\nA:"), None, text]
    assert group.samples[0].teacher_prompt_ids is group.samples[2].teacher_prompt_ids


@pytest.mark.parametrize("row", [{}, {"solution": None}, {"solution": " "}])
def test_a_row_without_a_solution_gets_no_teacher_prompt(row):
    group, texts = assigned("opsd", [said("wrong")], **row)
    assert texts == [None] and teacher_metrics(Rollout([group])) == {"teacher/prompted": 0, "teacher/skipped": 0}


def test_sdpo_shows_another_correct_response_without_its_reasoning_or_else_the_feedback():
    _, (first, second) = assigned("sdpo", [said("wrong", "4", "too low"), said("correct", "<think>hm</think> 5")])
    assert first == "Q: 2+3?\nCorrect solution:\n\n5\n\nCorrectly solve the original question.\nA:" and second is None
    _, (first, second) = assigned("sdpo", [said("wrong", "4", "too low"), said("wrong", "6")])
    assert "unsuccessful earlier attempt:\n\ntoo low\n\n" in first and second is None


def test_a_function_gets_the_feedback_and_logs_metrics():
    name = function(
        "lambda problem, answer, feedback: ([text and problem + text + answer for text in feedback], {'a': 2})"
    )
    samples = [
        said("wrong", feedback="low"),
        said("timeout"),
        said("wrong"),
        said("wrong", episode={"test_output": "F"}),
    ]
    group, texts = assigned({"name": "opsd", "teacher_prompt": name}, samples)
    assert texts == ["Q: 2+3?low5\nA:", None, None, "Q: 2+3?F5\nA:"] and group.hook_metrics == {"custom/f/a": 2}


@pytest.mark.parametrize("field", ["group_hook", "filter", "advantage"])
def test_no_other_function_can_read_the_feedback(field):
    with pytest.raises(UserError, match="feedback, which it can't get here"):
        check_own(config_of({"name": "grpo", field: function("lambda *, feedback: None")}).recipe)


@pytest.mark.processes
def test_a_sum_of_rewards_has_the_feedback_of_all_its_terms():
    Path("written.py").write_text(
        "".join(f"{n} = lambda response, answer: dict(score=0, feedback='{n}')\n" for n in "fg")
    )
    with RewardPool(reward="written:f + written:g") as pool:
        assert pool.grade([("4", "5", False)])[0].extra == {"feedback": "f\ng"}


@pytest.mark.parametrize("result", ["[problem]", "3", "[1, 2, 3, 4]"])
def test_a_function_that_returns_something_else_is_refused_before_the_run(result):
    config = config_of({"name": "opsd", "teacher_prompt": function(f"lambda problem: {result}")})
    with pytest.raises(UserError, match="must return a text or None, or one of these for each of 4 samples.*trial"):
        try_functions(config, [Prompt("rows:1", "2+3?", np.array([7, 8], np.int32), "5", "rows")], BYTES)


def test_an_episode_keeps_its_own_prompt_around_the_problem():
    def episode(opening, **more):
        context = np.array([*BYTES(opening, add_special_tokens=False)["input_ids"], 0, 1, 2, 3], np.int32)
        return said("wrong", episode={"turns": []}, context_ids=context, **more)

    samples = [episode("tools: 2+3? user: 2+3? me:"), episode("another task"), episode("2+3?", parents=BRANCHES)]
    group, texts = assigned({"name": "opsd", "teacher_prompt": "{problem} It is {row.x}."}, samples, x=5)
    assert texts == ["tools: 2+3? user: 2+3? It is 5. me:", None, None] and group.skipped_teacher_prompts == 2


def test_a_teacher_prompt_beyond_its_limit_is_left_out_and_counted(capsys):
    recipe = {"name": "sdpo", "max_teacher_prompt_tokens": 130}
    group, (short, long) = assigned(recipe, [said("wrong", feedback="x"), said("wrong", feedback="x" * 30)])
    assert short and long is None and "recipe.max_teacher_prompt_tokens=130" in capsys.readouterr().err
    metrics = teacher_metrics(Rollout([group]))
    assert metrics == {"teacher/prompted": 0.5, "teacher/skipped": 1, "teacher/prompt_tokens": len(short) + 1}


def test_a_replay_has_the_teacher_prompts_and_a_served_teachers_log_probs(tmp_path):
    group, _ = assigned("sdpo", [said("correct", "5"), said("wrong"), said("wrong")])
    group.samples[1].teacher_logprobs, group.samples[1].seed = -np.ones((4, 1), np.float32), 77
    write_graded(tmp_path, 0, Rollout([group]))
    files_of(tmp_path, 0)[1].touch()
    first, second, third = read_graded(tmp_path, 0).groups[0].samples
    assert first.teacher_prompt_ids is None and second.teacher_prompt_ids is third.teacher_prompt_ids
    assert second.teacher_prompt_ids.tolist() == group.samples[1].teacher_prompt_ids.tolist()
    assert (second.teacher_logprobs == -1).all() and third.teacher_logprobs is None


@pytest.mark.processes
def test_a_served_teacher_reads_the_teacher_prompt_and_a_failure_costs_only_the_kl_term(llama):
    asked = []

    def fails(request):
        asked.append(request.get("prompt"))
        return request.get("prompt", [0])[0] == 9

    with mock_teacher.teacher(fails=fails, context=600) as url:
        served = {"url": url, "model": str(llama), "retries": 0}
        config = config_of("opsd", teacher=served, rollout={"max_response_tokens": 100})
        with pytest.raises(UserError, match="--max-model-len 601"):
            check_teacher(config, AutoTokenizer.from_pretrained(llama))
        group = SampleGroup(Prompt("rows:1", "", np.array([7]), "", ""), [said("wrong"), said("wrong")])
        with closing(Teacher(config)) as teacher:
            for first, response in zip((5, 9), group.samples, strict=True):
                response.teacher_prompt_ids = np.array([first, 6], np.int32)
                asyncio.run(teacher.score_under_teacher_prompt(group, response))
    scored, failed = group.samples
    assert [5, 6, 0, 1, 2, 3] in asked and scored.teacher_logprobs.shape == (4, 1)
    assert failed.teacher_prompt_ids is None and failed.has_score and group.skipped_teacher_prompts == 1


def checked(recipe, solutions):
    rows = [{"question": f"{i}+1=", "answer": "1", "solution": text} for i, text in enumerate(solutions)]
    Path("rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    config = config_of(recipe, data=DATA | {"train": "rows.jsonl"})
    problems = load_problems(config.data, "train")
    check_teacher_template(config, load_prompts(config.data, "train", BYTES, problems), problems, BYTES)


def test_a_template_is_shown_before_the_run_and_refused_if_no_row_fills_it_or_many_are_too_long(capsys):
    checked({"name": "opsd", "teacher_prompt": "{problem}{row.solution}"}, ["one", None])
    assert "50% of 2 training rows have a teacher prompt, such as 'Q: 0+1=one" in capsys.readouterr().err
    with pytest.raises(UserError, match=r"no column proof \(recipe.teacher_prompt\); it has .*solution"):
        checked({"name": "opsd", "teacher_prompt": "{problem}{row.proof}"}, ["one", None])
    with pytest.raises(HarmfulFinding, match="1 of 2 teacher prompts are longer") as refusal:
        checked({"name": "opsd", "max_teacher_prompt_tokens": 300}, ["one", "x" * 100])
    advised = str(refusal.value).split("max_teacher_prompt_tokens=")[1][:3]
    checked({"name": "opsd", "max_teacher_prompt_tokens": int(advised)}, ["one", "x" * 100])


@pytest.mark.parametrize(
    ("recipe", "sections", "words"),
    [
        ({"name": "grpo", "teacher_prompt": "sdpo"}, {}, "has no KL; use recipe.kl_coef above 0, or run.track_kl=true"),
        ({"name": "opsd", "teacher_prompt": "sdft"}, {}, "would hide the problem from the teacher"),
        ("opsd", {"data": {"train": "rows.jsonl", "images": True}}, "doesn't support data.images=true"),
        ("opsd", {"environment": {"name": "mine:play", "max_tokens": 9999}}, "episodes with branches"),
        (
            {"name": "opsd", "max_teacher_prompt_tokens": 900},
            {"learner": {"micro_batch_tokens": 400}, "rollout": {"max_response_tokens": 100}},
            "half of the teacher's longest sequence.* = 500; use at least that",
        ),
    ],
)
def test_what_does_not_work_is_refused_with_the_config(recipe, sections, words):
    with pytest.raises(UserError, match=words):
        config_of(recipe, **sections)


def test_the_teachers_sequences_must_fit_the_models_positions():
    sections = {"model": {"path": str(BUILT_IN_MODEL)}, "data": DATA | {"max_prompt_tokens": 48}}
    sections["rollout"] = {"max_response_tokens": 24}
    with pytest.raises(UserError, match="144 tokens, more than this model's 128 .*max_teacher_prompt_tokens=104$"):
        check_model(config_of("opsd", **sections), "train")
    check_model(config_of({"name": "opsd", "max_teacher_prompt_tokens": 104}, **sections), "train")
