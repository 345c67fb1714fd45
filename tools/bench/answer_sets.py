"""Load your copy of a math or multiple-choice data set, and grade right and wrong answers to each row. Lists misses.

    python tools/bench/answer_sets.py aqua.jsonl answer_key=correct

A row with options gets each of them as a letter in either case, with its text, and in a sentence under reward.lenient;
and the right letter with another letter or another option's text. Other rows get their ground truth with other spacing,
and the ground truth of the next row that has another; words are also put in \\text{}. With list_answer, a list gets
each item, all of them, and their reverse.
"""

import argparse
from collections import Counter
from collections.abc import Iterator

from megarl.config import DataConfig
from megarl.data.loading import load_splits
from megarl.rewards.choices import LETTERS, letters_of
from megarl.rewards.math import reference_answer
from megarl.rewards.pool import RewardPool
from megarl.rewards.questions import Choice, choice_of
from megarl.runtime.messages.terminal import printable
from megarl.types import UserError

Case = tuple[str, str, bool]  # the form's name, the response, whether it is right


def choice_cases(choice: Choice) -> Iterator[Case]:
    right = letters_of(choice.right)
    if len(choice.right) > 1:
        yield "letters", rf"\boxed{{{right}}}", True
        yield "letters", rf"\boxed{{{right[0]}}}", False
        return
    for letter, text in zip(LETTERS, choice.options, strict=False):
        yield "letter", rf"\boxed{{{letter.lower()}}}", letter == right
        yield "letter and text", rf"\boxed{{\text{{({letter}) }} {text} }}", letter == right
        yield "sentence", f"The answer is ({letter}).", letter == right
        if letter != right and text != choice.options[min(choice.right)]:
            yield "two letters", rf"\boxed{{{right} \text{{ or }} {letter}}}", False
            yield "another text", rf"\boxed{{{right}. {text} }}", False


def list_cases(meaning: str, items: tuple[str, ...], other: str) -> Iterator[Case]:
    for item in items:
        yield "item", rf"\boxed{{\text{{{item}}}}}", meaning == "any" or len(items) == 1
    yield "list", rf"\boxed{{[{', '.join(items)}]}}", True
    if meaning != "any" and items != items[::-1]:
        yield "reversed", rf"\boxed{{{', '.join(items[::-1])}}}", meaning == "all"
    yield "with another", rf"\boxed{{{items[0]} \text{{ or }} {other}}}", False


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("source", help="a file or hub data set, as for data.train")
    parser.add_argument("settings", nargs="*", metavar="KEY=TEXT", help="of the config's section data")
    parser.add_argument("--every", type=int, default=1, help="grade every Nth row")
    arguments = parser.parse_args()
    settings = dict(setting.split("=", 1) for setting in arguments.settings)
    loaded = load_splits(DataConfig.model_validate({"train": arguments.source} | settings), "train")
    problems = loaded["train"]
    answers = [reference_answer(problem.answer) for problem in problems]
    counts, accepted, with_options = Counter[bool](), Counter[bool](), 0
    with RewardPool(lenient=True) as pool:
        for index, problem in enumerate(problems):
            choice = choice_of(prompt := problem.as_prompt())
            with_options += choice is not None
            if index % arguments.every:
                continue
            own = (answers[index], *prompt.list_items)
            other = next((answer for answer in answers[index:] if answer not in own), None)
            cases = [("own", rf"\boxed{{\; {answers[index]} \;}}", True)]
            cases += [("in text", rf"\boxed{{\text{{{prompt.answer}}}}}", True)] * ("\\" not in prompt.answer)
            if prompt.list_answer:
                cases = [*list_cases(prompt.list_answer, prompt.list_items, other or "none")]
            cases += [("next row's", rf"\boxed{{{other}}}", False)] if other else []
            cases = [*choice_cases(choice)] if choice else cases
            verdicts = pool.grade([(response, pool.reference(prompt), False) for _, response, _ in cases])
            for (form, response, is_right), verdict in zip(cases, verdicts, strict=True):
                counts[is_right] += 1
                accepted[is_right] += bool(verdict.score)
                if bool(verdict.score) != is_right:
                    print(
                        printable(
                            f"{problem.id}: {form}: {response!r:.200} for {problem.answer!r:.80}: {verdict.status}"
                        )
                    )
    print(f"{len(problems)} rows, {len(loaded.unusable['train'])} dropped, {with_options} with options")
    print(f"accepted: right {accepted[True]}/{counts[True]}, wrong {accepted[False]}/{counts[False]}")


if __name__ == "__main__":
    try:
        main()
    except UserError as error:
        raise SystemExit(printable(str(error))) from None
