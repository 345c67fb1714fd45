"""Read a row as a preference pair: texts or conversations, with a column of prompts or a common beginning."""

import reprlib
from itertools import takewhile
from os.path import commonprefix

from megarl.config import DataConfig
from megarl.data.benchmarks import Layout, MissingColumn, UnusableRow, messages_in, tools_in
from megarl.data.chat.conversations import Turn, is_empty, is_trained
from megarl.data.chat.tool_results import RESULT_ROLES
from megarl.data.columns import Row, folded, has, listed, scalar_of, typed, value_of
from megarl.data.problems import Problem
from megarl.data.sft.sft_layouts import check_targets, completed

Turns = tuple[Turn, ...]

PROMPT = "prompt"
_DEFAULT_PROMPT = DataConfig.model_fields["prompt_key"].default


def pair_columns(data: DataConfig) -> set[str]:
    """Return the columns that a pair may be read from."""
    return {data.prompt_key, PROMPT, data.chosen_key, data.rejected_key}


def pair_problem(data: DataConfig, where: str, row: Row) -> tuple[Problem, set[str]]:
    """Return a row's problem, and the folded names of the columns that it is made of. Raises UnusableRow."""
    chosen = _response(where, row, data.chosen_key, " (data.chosen_key)")
    rejected = _response(where, row, data.rejected_key, " (data.rejected_key)")
    if chosen == rejected:
        raise UnusableRow(f"{where}: columns '{data.chosen_key}' and '{data.rejected_key}' are the same")
    prompt_key = _prompt_column(data, row)
    used = {folded(data.chosen_key), folded(data.rejected_key)}
    if prompt_key is None and isinstance(chosen, str) and isinstance(rejected, str):
        return _of_whole_texts(data, where, row, chosen, rejected), used
    tools_in(where, row)  # which raises: nothing else could read them
    layout = Layout((prompt_key or data.chosen_key,), None, problem_setting=" (data.prompt_key)")
    asked = messages_in(where, row, prompt_key, layout.problem_setting) if prompt_key else ()
    shared, chosen_reply, rejected_reply = _divided(_as_messages(chosen), _as_messages(rejected))
    turns = _joined(asked, shared)
    if shared and chosen_reply[0]["role"] == "user":
        raise UnusableRow(f"{where}: the two conversations first differ in a message of the user")
    has_prompt = turns[-1]["role"] in ("user", *RESULT_ROLES) if turns else prompt_key is not None
    if not has_prompt:
        raise UnusableRow(f"{where} has no prompt that ends with the user's message or with a tool result")
    problem = layout.problem_of(where, row, turns)
    chosen_reply = _checked_reply(data, f"{where}: column '{data.chosen_key}'", chosen_reply)
    rejected_reply = _checked_reply(data, f"{where}: column '{data.rejected_key}'", rejected_reply)
    answer = chosen_reply[-1]["content"]
    is_plain = isinstance(chosen, str) and not turns
    problem = problem.replaced(
        answer=answer,
        ground_truth=answer,
        answer_key=data.chosen_key,
        reply=() if is_plain else chosen_reply,
        rejected=rejected_reply,
    )
    problem, used_for_prompt = completed(data, layout, row, problem)
    return problem, used | used_for_prompt


def _response(where: str, row: Row, column: str, setting: str) -> str | Turns:
    """Return a response's messages, or its text with all white space. An empty response is one too."""
    if not has(row, column):
        raise MissingColumn(f"{where} has no column '{column}'{setting}; it has: {listed(row)}")
    if messages := messages_in(where, row, column, setting):
        return messages
    value = value_of(row, column)
    if isinstance(value, str):
        return value
    if number := scalar_of(value):
        return number
    raise UnusableRow(f"{where}: column '{column}'{setting} is neither text nor messages: {reprlib.repr(value)}")


def _prompt_column(data: DataConfig, row: Row) -> str | None:
    columns = (PROMPT, data.prompt_key) if data.prompt_key == _DEFAULT_PROMPT else (data.prompt_key, PROMPT)
    return next(
        (column for column in columns if has(row, column) and value_of(row, column) not in (None, "", [])), None
    )


def _of_whole_texts(data: DataConfig, where: str, row: Row, chosen: str, rejected: str) -> Problem:
    """Return the pair of two texts whose prompt is their common beginning."""
    prompt = commonprefix([chosen, rejected]).rstrip(" ")
    if not prompt:
        raise UnusableRow(
            f"{where} has no column '{PROMPT}', and its two texts don't begin alike; name the prompt's column in "
            f"data.prompt_key, among: {listed(row)}"
        )
    return Problem(
        where,
        prompt,
        chosen.removeprefix(prompt),
        "",
        row=typed(row),
        answer_key=data.chosen_key,
        form="text",
        rejected=_as_messages(rejected.removeprefix(prompt)),
    )


def _as_messages(response: str | Turns) -> Turns:
    return ({"role": "assistant", "content": response},) if isinstance(response, str) else response


def _divided(chosen: Turns, rejected: Turns) -> tuple[Turns, Turns, Turns]:
    """Return the messages with which both conversations begin, and the rest of each.

    Two responses that begin with the assistant's message follow a prompt elsewhere, unless that message is a greeting.
    """
    same = [*takewhile(lambda turns: turns[0] == turns[1], zip(chosen[:-1], rejected[:-1], strict=False))]
    count = len(same)
    if not any(turn["role"] in ("user", "system") for turn in chosen[:count]):
        return (), chosen, rejected
    while chosen[count - 1]["role"] == chosen[count]["role"] == "assistant":  # a response of several messages
        count -= 1
    return chosen[:count], chosen[count:], rejected[count:]


def _joined(asked: Turns, shared: Turns) -> Turns:
    """Return the prompt of a row whose responses may repeat all of its prompt's column, or the end of it."""
    if not shared or asked[-len(shared) :] == shared:
        return asked
    return *(turn for turn in asked if turn not in shared), *shared


def _checked_reply(data: DataConfig, column: str, reply: Turns) -> Turns:
    """Return a response through the last message that is trained on. Raises UnusableRow."""
    if reply[0]["role"] != "assistant":
        raise UnusableRow(f"{column} differs from the other response in a message of the {reply[0]['role']:.40}")
    if not is_trained(reply[0]):
        raise UnusableRow(f"{column}: a loss flag excludes the first message of the response; put it into the prompt")
    last = max(place for place, turn in enumerate(reply) if is_trained(turn))
    reply = reply[: last + 1]
    if len(reply) > 1 or not is_empty(reply[0]):
        check_targets(data.model_copy(update={"assistant_turns": "all"}), column, reply)
    return reply
