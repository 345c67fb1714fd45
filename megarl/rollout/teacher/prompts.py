"""Self-distillation: gives graded samples the prompts under which the teacher scores their responses."""

from itertools import compress
from statistics import fmean
from typing import Any

import numpy as np

from megarl.algorithms.custom import custom_function
from megarl.config import Config
from megarl.data.placeholders import COLUMN, fields_of, filled
from megarl.plugins.calls import with_metrics
from megarl.plugins.state import States
from megarl.recipes.teacher_prompts import is_function, sdpo_prompt, template_of
from megarl.rewards.reasoning import after_reasoning
from megarl.rewards.scoring import columns_of
from megarl.rollout.problem_text import PROBLEM_NOT_SHOWN, problem_of, shows_problem, with_problem
from megarl.rollout.selection import graded_copy, sample_arguments, scored_alone
from megarl.runtime.messages.log import CORRECTED
from megarl.runtime.messages.terminal import warn_once
from megarl.runtime.phases import report_progress
from megarl.types import Metrics, Prompt, Rollout, Sample, SampleGroup, UserError

KEY = "recipe.teacher_prompt"


class TeacherPrompts:
    """Applies recipe.teacher_prompt to one group at a time."""

    def __init__(self, config: Config, tokenizer: Any) -> None:
        name = config.recipe.teacher_prompt
        assert name
        self._config, self._tokenizer, self._tasks = config, tokenizer, config.of_tasks
        self.template = template_of(name)
        self._function = custom_function(config.recipe, "teacher_prompt") if is_function(name) else None

    def assign(self, group: SampleGroup, step: int, states: States) -> None:
        """Set `teacher_prompt_ids` of the group's samples that have a score. Equal prompts share an array."""
        samples = [*compress(group.samples, scored_alone(group))]
        encoded: dict[tuple[str, bytes], np.ndarray | None] = {}  # by the text, and an episode's own prompt
        limit = self._tasks[group.prompt.task].max_teacher_prompt_tokens
        for sample, text in zip(samples, self.texts(group, step, states), strict=True):
            if not text:
                continue
            if sample.parents is not None:
                leave_out(group, sample, "its episode has branches")
                continue
            opening = _own_opening(group.prompt, sample)
            key = text, b"" if opening is None else opening.tobytes()
            if key not in encoded:
                encoded[key] = (
                    self.encode(group.prompt, text) if opening is None else self._spliced(group.prompt, opening, text)
                )
            token_ids = sample.teacher_prompt_ids = encoded[key]
            if token_ids is None:
                leave_out(group, sample, "its episode doesn't begin with the problem's text")
            elif len(token_ids) > limit:
                leave_out(group, sample, f"its teacher prompt is longer than recipe.max_teacher_prompt_tokens={limit}")
        report_progress()

    def filled_template(self, prompt: Prompt) -> str:
        """Return the template with a row's values. Raises UserError if the row lacks one, or has an empty one."""
        assert self.template
        fields = fields_of(dict.fromkeys(COLUMN.findall(self.template), KEY), prompt.id, columns_of(prompt))
        for column, value in fields.items():
            if not value.strip():
                raise UserError(f"{prompt.id} has nothing in the column {column} ({KEY})")
        return filled(self.template, fields, problem_of(prompt))

    def encode(self, prompt: Prompt, text: str) -> np.ndarray:
        """Return i32[P]: the row's prompt with this text in the place of its problem."""
        data = self._tasks[prompt.task].data
        if not shows_problem(data, prompt):
            raise UserError(f"{KEY}: {PROBLEM_NOT_SHOWN}")
        return with_problem(data, self._tokenizer, prompt, text).token_ids

    def _spliced(self, prompt: Prompt, opening: np.ndarray, text: str) -> np.ndarray | None:
        """Return i32[P]: an episode's own prompt with this text in the place of the problem; None if it lacks that."""
        rendered = self._tokenizer.decode(opening.tolist(), clean_up_tokenization_spaces=False)
        problem = problem_of(prompt).strip()
        if not problem or problem not in rendered:
            return None
        before, _, after = rendered.rpartition(problem)
        return np.array(self._tokenizer(before + text + after, add_special_tokens=False)["input_ids"], np.int32)

    def texts(self, group: SampleGroup, step: int, states: States) -> list[str | None]:
        """Return the problem as the teacher reads it, or None, for each sample of the group that has a score."""
        alone, problem = graded_copy(self._config, group), problem_of(group.prompt)
        samples = alone.samples
        if not samples:
            return []
        if self.template:
            try:
                return [self.filled_template(group.prompt)] * len(samples)
            except UserError:  # only some rows need to have a solution
                return [None] * len(samples)
        if not self._function:
            solutions = {place: after_reasoning(s.text).strip() for place, s in enumerate(samples) if s.correct}
            return [
                sdpo_prompt(problem, [text for other, text in solutions.items() if other != place], sample.feedback)
                for place, sample in enumerate(samples)
            ]
        offered = sample_arguments(self._config, [alone], step, states)
        offered |= {"problem": lambda: problem, "answer": lambda: group.prompt.answer}
        offered["feedback"] = lambda: [sample.feedback for sample in samples]
        result, metrics = with_metrics(self._function(offered))
        group.hook_metrics |= self._function.metrics(metrics)
        texts = [*result] if isinstance(result, list | tuple) else [result] * len(samples)
        if len(texts) != len(samples) or not all(isinstance(text, str | None) for text in texts):
            raise UserError(
                f"{self._function} must return a text or None, or one of these for each of {len(samples)} samples, "
                f"and returned {result!r:.60}"
            )
        return texts


def leave_out(group: SampleGroup, sample: Sample, reason: str) -> None:
    """Take a sample's teacher prompt away, count that, and give the reason once."""
    sample.teacher_prompt_ids = None
    group.skipped_teacher_prompts += 1
    message = f"a sample of {group.prompt.id} gets no KL term, as {reason}; teacher/skipped counts such samples"
    warn_once(CORRECTED, message, KEY, topic=(KEY, reason.partition(":")[0]))


def teacher_metrics(rollout: Rollout) -> Metrics:
    """Return how many of a step's samples have a teacher prompt, and how long these prompts are."""
    samples = [sample for group in rollout.groups for sample in group.samples]
    lengths = [len(sample.teacher_prompt_ids) for sample in samples if sample.teacher_prompt_ids is not None]
    return {
        "teacher/prompted": len(lengths) / max(len(samples), 1),
        "teacher/skipped": sum(group.skipped_teacher_prompts for group in rollout.groups),
        **({"teacher/prompt_tokens": fmean(lengths)} if lengths else {}),
    }


def _own_opening(prompt: Prompt, sample: Sample) -> np.ndarray | None:
    """Return i32[P]: the prompt of an episode that hasn't begun with its row's, as with tools. Else return None."""
    if not sample.episode or sample.context_ids is None:
        return None
    opening = sample.context_ids[: -len(sample.response_ids)]
    return None if np.array_equal(opening, prompt.token_ids) else opening
