"""What the teacher reads in self-distillation, from the definitions of recipe.teacher_prompt."""

import re

from oracle.additions import problem_of, with_problem
from oracle.drawn import Drawn
from oracle.records import Run
from oracle.report import Unreplayable

OPSD = """{problem}

Here is a reference solution to this problem:
{row.solution}


After understanding the reference solution and the rationale behind each step, now articulate your own step-by-step \
reasoning that derives the same final answer to the problem below:
"""
SOLUTION, FEEDBACK = "Correct solution:", "The following is feedback from your unsuccessful earlier attempt:"


def feedback_of(sample: Drawn) -> str:
    return (sample.record.get("extra") or {}).get("feedback", "")


def built_in_texts(name: str, problem: str, group: list[Drawn]) -> list[str | None]:
    """Of a template, opsd or sdpo. The responses have no reasoning."""
    if name != "sdpo":
        template, row = OPSD if name == "opsd" else name, group[0].row
        if not all(str(row.get(column) or "").strip() for column in re.findall(r"\{row\.(\w+)\}", template)):
            return [None] * len(group)
        text = re.sub(
            r"\{problem\}|\{row\.(\w+)\}", lambda found: str(row[found[1]]) if found[1] else problem, template
        )
        return [text] * len(group)
    texts = []
    for sample in group:
        shown = [f"{SOLUTION}\n\n{s.record['response'].strip()}" for s in group if s.correct and s is not sample]
        shown += [f"{FEEDBACK}\n\n{feedback_of(sample)}"] if feedback_of(sample).strip() else []
        texts.append(f"{problem}\n{shown[0]}\n\nCorrectly solve the original question." if shown else None)
    return texts


def give_teacher_contexts(run: Run, group: list[Drawn], function=None) -> None:
    """`group`: the members that have a score. `function` is the user's, and takes problem, answer and feedback."""
    config, task, problem = run.config, group[0].record.get("task", ""), problem_of(run, group[0])
    prompts = run.of_tasks[task]
    if function:
        texts = function(problem=problem, answer=group[0].record["answer"], feedback=[*map(feedback_of, group)])
        texts = texts if isinstance(texts, list) else [texts] * len(group)
    else:
        texts = built_in_texts(config.recipe.teacher_prompt, problem, group)
    limit = config.recipe.max_teacher_prompt_tokens or 2 * config.data.max_prompt_tokens + run.conversation_limit(task)
    for sample, text in zip(group, texts, strict=True):
        if not text or sample.parents is not None:
            continue
        opening, response = sample.context[: -len(sample.tokens)], sample.context[-len(sample.tokens) :]
        if not sample.added and opening != prompts.encoded(sample.row):
            raise Unreplayable(f"{sample.name} has a teacher prompt, and is an episode with a prompt of its own")
        prompt = prompts.encoded(with_problem(sample.row, prompts.data.prompt_key, text))
        if len(prompt) <= limit:
            sample.teacher_context, sample.has_teacher = prompt + response, True
