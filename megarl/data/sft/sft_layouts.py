"""Read a row as a demonstration: a conversation, a prompt with its response, Alpaca's columns, or a text."""

import reprlib
from dataclasses import replace

from megarl.config import DataConfig
from megarl.data.benchmarks import Layout, MissingColumn, UnusableRow, list_in, messages_in, tools_in
from megarl.data.chat.conversations import LOSS_FLAGS, Turn, calls_of, is_empty, is_trained, reply_of
from megarl.data.chat.templates import reasoning_of
from megarl.data.checks.shown import is_placed
from megarl.data.columns import Row, folded, has, listed, scalar_of, typed, value_of
from megarl.data.placeholders import named_columns
from megarl.data.problems import Problem
from megarl.data.row_settings import KWARGS, with_row_settings
from megarl.runtime.messages.log import ADVICE
from megarl.runtime.messages.terminal import warn_once

TEXT = "text"
FURTHER_PARTS = ("input", "system", "history", KWARGS)
_LAYOUTS = (
    Layout(("instruction",), "output"),
    Layout(("conversations",), "conversations"),
    Layout(("messages",), "messages"),
    Layout(("conversation",), "conversation"),
    Layout(("prompt",), "completion"),
)
_DEFAULT_COLUMNS = tuple(DataConfig.model_fields[key].default for key in ("prompt_key", "answer_key"))


def layouts_for(configured: Layout) -> tuple[Layout, ...]:
    """Return the layouts to try in turn: the common ones too, if the config names no column of responses."""
    if configured.answer is None:
        return _LAYOUTS
    return (configured, *_LAYOUTS) if configured.columns == _DEFAULT_COLUMNS else (configured,)


def sft_columns(data: DataConfig, configured: Layout) -> set[str]:
    """Return the columns that a demonstration may be read from."""
    return {data.text_key or TEXT, *(column for layout in layouts_for(configured) for column in layout.columns)}


def sft_problem(data: DataConfig, configured: Layout, where: str, row: Row) -> tuple[Problem, set[str]]:
    """Return a row's problem, and the folded names of the columns that it is made of. Raises UnusableRow."""
    layouts = [layout for layout in layouts_for(configured) if layout.fits(row)]
    if text_column := _text_column(data, configured, layouts, row):
        return _text(where, row, text_column), {folded(text_column)}
    if not layouts:
        _check_has_responses(configured, where, row)
        layouts = [configured]
    # A table of merged data sets has the columns of all their layouts.
    layout, *others = [layout for layout in layouts if _has_response(layout, row)] or layouts
    for other in others:
        if other.problem == (other.answer,) and layout.problem != (layout.answer,):
            words = f"sft trains on column '{layout.answer}', not on the conversations beside it; for those, set"
            warn_once(ADVICE, f"{words} data.prompt_key={other.answer} data.answer_key={other.answer}", "data.train")
    _check_row_flags(where, row)
    problem, parts = _demonstration(data, layout, where, row), {}
    if layout is not configured and not (problem.turns and problem.reply):
        _warn_of_instruction(data, layout)
    if data.auto_format and folded(layout.problem[0]) == "instruction" and not problem.turns:
        names = [name for name in ("input", "history") if has(row, name) and name != folded(layout.answer or "")]
        parts = {name: value_of(row, name) for name in names if not is_placed(data, [name])}
        text = problem.text
        if further_text := scalar_of(parts.get("input")):
            text += f"\n{further_text}"
        else:
            parts.pop("input", None)
        turns = (*_history(where, parts.get("history")), {"role": "user", "content": text})
        problem = problem.replaced(text=text, turns=turns if len(turns) > 1 else ())
    problem, used = completed(data, layout, row, problem)
    return problem, used | parts.keys()


def completed(data: DataConfig, layout: Layout, row: Row, problem: Problem) -> tuple[Problem, set[str]]:
    """Do as `with_row_settings` does, and decide the form: messages that answer messages are a conversation."""
    if problem.turns and problem.reply and not data.conversations_as_problems:
        problem = problem.replaced(form="conversation")
        data = data.without_templates() if data.has_templates else data
    problem, used = with_row_settings(data, layout, row, problem)
    if problem.turns:
        problem = problem.replaced(text="\n".join(turn["content"] for turn in problem.turns))
    return problem, used


def _text_column(data: DataConfig, configured: Layout, fitting: list[Layout], row: Row) -> str | None:
    """Return the column to train whole, unless the row is to be read as a prompt and a response."""
    if data.text_key:
        return data.text_key
    if not has(row, TEXT) or not isinstance(value_of(row, TEXT), str):
        return None
    if configured.columns == (TEXT, TEXT):
        return None if messages_in("", row, TEXT, "") else TEXT
    names_columns = layouts_for(configured) == (configured,)
    is_demonstration = any(_has_response(layout, row) or _has_prompt(layout, row) for layout in fitting)
    return None if names_columns or is_demonstration else TEXT


def _text(where: str, row: Row, column: str) -> Problem:
    if not has(row, column):
        raise MissingColumn(f"{where} has no column '{column}' (data.text_key); it has: {listed(row)}")
    text = value_of(row, column)
    if not isinstance(text, str) or not text.strip():
        raise UnusableRow(f"{where}: column '{column}' is empty or not text: {reprlib.repr(text)}")
    _check_row_flags(where, row)
    return Problem(where, text, "", "", row=typed(row), answer_key=column, form="text")


def _check_has_responses(configured: Layout, where: str, row: Row) -> None:
    """Raise MissingColumn for a row without a layout, if there is more to say than which column it lacks."""
    if has(row, "chosen") and has(row, "rejected") and not has(row, configured.answer or ""):
        raise MissingColumn(f"{where} is a preference pair; use megarl dpo, or set data.answer_key=chosen")
    if configured.answer is None:
        words = f"{where} has no written response, and data.answer_key=null; name its column among: {listed(row)}"
        raise MissingColumn(words)


def _warn_of_instruction(data: DataConfig, layout: Layout) -> None:
    """Warn if the templates for the config's own problems reach rows with other columns."""
    if data.has_templates and not named_columns(data):
        words = f"data.prompt_template and data.system_prompt are applied to column '{layout.problem[0]}'"
        fix = "if they are for other problems, set data.prompt_template={problem} data.system_prompt=null"
        warn_once(ADVICE, f"{words}; {fix}", "data.prompt_template")


def _has_prompt(layout: Layout, row: Row) -> bool:
    return value_of(row, layout.problem[0]) not in (None, "", [])


def _has_response(layout: Layout, row: Row) -> bool:
    return has(row, layout.answer or "") and value_of(row, layout.answer or "") not in (None, "", [])


def _check_row_flags(where: str, row: Row) -> None:
    """Raise UnusableRow if a column excludes the row or parts of it, as `label` does in TRL's unpaired preferences."""
    for name in (*LOSS_FLAGS, "label") if "completion" in row else LOSS_FLAGS:
        flags = row.get(name)
        spellings = ("false",) if name == "label" else ("false", "0", "0.0")
        if any(flag.strip("[] ").casefold() in spellings for flag in str(flags).split(",")):
            fix = "put loss flags into the messages, or rename the column"
            raise UnusableRow(f"{where}: column '{name}' is {reprlib.repr(flags)}, which may exclude a response; {fix}")


def _demonstration(data: DataConfig, layout: Layout, where: str, row: Row) -> Problem:
    """Return the problem whose `reply`, or else `answer`, ends with the last message that is trained on."""
    (prompt_key,), answer_key = layout.problem, layout.answer or ""
    layout.check_columns(where, row)
    tools_in(where, row)  # which raises: unlike an environment, nothing else could read them
    column = f"{where}: column '{answer_key}'{layout.answer_setting}"
    is_one_column = folded(prompt_key) == folded(answer_key)
    messages = messages_in(where, row, answer_key, layout.answer_setting)
    if not messages:
        value = value_of(row, answer_key)
        if is_one_column:
            raise UnusableRow(f"{column} is both prompt and response, but no list of messages: {reprlib.repr(value)}")
        if value and isinstance(value, list | dict):
            raise UnusableRow(f"{column} is neither text nor messages: {reprlib.repr(value)}; store it as text")
        problem = layout.problem_of(where, row)
        check_targets(data, column, problem.turns)
        return problem
    if messages[-1]["role"] not in ("assistant", "tool"):
        raise UnusableRow(f"{column}: the last message is not the assistant's")
    answers = [i for i, turn in enumerate(messages) if turn["role"] == "assistant"]
    trained = [i for i in (answers if data.assistant_turns == "all" else answers[-1:]) if is_trained(messages[i])]
    if not trained:
        raise UnusableRow(f"{column} has no assistant's message to train on")
    messages = messages[: trained[-1] + 1]
    if is_empty(messages[-1]):
        raise UnusableRow(f"{column}: the last message is empty")
    reply = messages[-1:] if is_one_column else reply_of(messages)
    turns = messages[: -len(reply)]
    if not is_one_column:
        asked = layout.turns(where, row)
        question = asked[-1]["content"] if asked else layout.own_text(row)
        has_more = len(turns) > max(len(asked), 1)  # of the conversation than the prompt's column
        if not (has_more and any(turn["content"].strip() == question.strip() for turn in turns)):
            if has_more and any(turn["role"] == "assistant" for turn in turns):
                raise UnusableRow(f"{column} is a conversation that lacks the prompt of column '{prompt_key}'")
            turns = asked
    elif not turns:
        raise UnusableRow(f"{column} has no message before the assistant's")
    problem = replace(layout, answer=None).problem_of(where, row, turns)
    check_targets(data, column, (*turns, *reply))
    answer = reply[-1]["content"]
    return problem.replaced(answer=answer, ground_truth=answer, reply=reply, answer_key=answer_key)


def check_targets(data: DataConfig, column: str, messages: tuple[Turn, ...]) -> None:
    for number, turn in enumerate(messages, 1):
        if not is_trained(turn) or data.assistant_turns == "last" and number < len(messages):
            continue
        if "weight" in turn:
            raise UnusableRow(f"{column}: message {number} has the weight {turn['weight']:g}; use 0 or 1")
        if is_empty(turn) and not reasoning_of(turn) and not turn.get("tool_responses"):
            raise UnusableRow(f"{column}: message {number} is empty")
        if not all(isinstance(call["function"]["arguments"], dict) for call in calls_of(turn)):
            raise UnusableRow(f"{column}: the arguments of a call in message {number} are not a JSON object")


def _history(where: str, value: object) -> list[dict[str, str]]:
    """Return the messages of Alpaca's earlier rounds."""
    rounds, turns = list_in(value, "[") or [], []
    for pair in rounds if isinstance(rounds, list) else [rounds]:
        if not isinstance(pair, list) or [*map(type, pair)] != [str, str]:
            raise UnusableRow(f"{where}: column 'history' is not a list of [instruction, response] pairs; rename it")
        turns += [{"role": "user", "content": pair[0]}, {"role": "assistant", "content": pair[1]}]
    return turns
