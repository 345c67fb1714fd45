"""Checks a template in recipe.teacher_prompt against the training rows."""

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Any

from megarl.config import Config
from megarl.data.problems import Problem
from megarl.data.prompts import PromptSet
from megarl.rollout.teacher.prompts import KEY, TeacherPrompts
from megarl.runtime.chance import shows_more_than
from megarl.runtime.messages.harmful import Harmful
from megarl.runtime.messages.terminal import harmful, note, shortened
from megarl.types import Prompt, UserError

TRIED_ROWS = 256
MOST_OVERLONG = 0.25  # of the teacher prompts; the rows beyond the limit still have their rewards


def check_teacher_template(config: Config, prompts: PromptSet, problems: Iterable[Problem], tokenizer: Any) -> None:
    """Show a teacher prompt. Raises UserError if no row can fill the template in, or if many are too long."""
    teacher = TeacherPrompts(config, tokenizer)
    if not teacher.template:
        return
    errors: list[UserError] = []

    def encoded(rows: Iterable[Prompt]) -> Iterator[Any]:
        for prompt in rows:
            try:
                text = teacher.filled_template(prompt)
            except UserError as error:
                errors[:] = errors or [error]
                continue
            yield teacher.encode(prompt, text)

    tried = prompts.drawn(TRIED_ROWS, config.run.seed, set())
    token_ids = [*encoded(tried)]
    share = len(token_ids) / len(tried)
    token_ids = token_ids or [*islice(encoded(problem.as_prompt() for problem in problems), 1)]
    if not token_ids:
        raise UserError(f"{errors[0]}; no training row fills the template in, so name your column in {KEY}")
    example = shortened(repr(tokenizer.decode(token_ids[0].tolist())), 400)
    note(f"{share:.0%} of {len(tried)} training rows have a teacher prompt, such as {example}", KEY)
    limit, lengths = config.max_teacher_prompt_tokens, [*map(len, token_ids)]
    overlong = sum(length > limit for length in lengths)
    is_certain = len(prompts.prompts) <= TRIED_ROWS or shows_more_than(MOST_OVERLONG, overlong, len(lengths))
    if overlong > MOST_OVERLONG * len(lengths) and is_certain:
        harmful(
            Harmful.DROPPED_PROMPTS,
            f"{overlong} of {len(lengths)} teacher prompts are longer than {limit} tokens, so their samples would get "
            f"no KL term; set recipe.max_teacher_prompt_tokens={max(lengths)}",
            "recipe.max_teacher_prompt_tokens",
        )
