"""Pair tool results with their calls. Most chat templates write no ids, so a result must stand at its call's place."""

import json
from collections.abc import Iterator, Sequence
from itertools import groupby, pairwise
from typing import Any, NamedTuple

from megarl.data.chat.conversations import Turn

Call = dict[str, Any]
RESULT_ROLES = ("tool", "ipython")


class Round(NamedTuple):
    """The calls of consecutive assistant messages, and the results that follow them."""

    start: int  # the place of its first message in the conversation
    results: range  # likewise; empty if none follows
    calls: list[Call]
    answers: list[Turn | None]  # the result of each call
    surplus: list[Turn]  # results that answer none of these calls

    @property
    def unanswered(self) -> list[Call]:
        return [call for call, answer in zip(self.calls, self.answers, strict=True) if answer is None]

    @property
    def lacks_result(self) -> bool:
        """Whether one of its results is missing. One without an id or a name may hold those of several calls."""
        results = [*filter(None, self.answers), *self.surplus]
        are_labelled = all("tool_call_id" in result or "name" in result for result in results)
        return bool(self.unanswered and results and are_labelled)


def rounds_of(chat: Sequence[Turn]) -> Iterator[Round]:
    """Yield the rounds of calls. Calls at the conversation's end are no round: nothing could have answered them."""
    call_ids = {str(call["id"]) for turn in chat for call in _calls(turn) if "id" in call}
    runs = [[*places] for _, places in groupby(range(len(chat)), lambda place: _speaker(chat[place]))]
    for calling, following in pairwise(runs):
        calls = [call for place in calling for call in _calls(chat[place])]
        if not calls:
            continue
        count = len(following) if _speaker(chat[following[0]]) == "tool" else 0
        places = range(following[0], following[0] + count)
        answers, surplus = _paired(calls, [chat[place] for place in places], call_ids)
        yield Round(calling[0], places, calls, answers, surplus)


def in_call_order(chat: Sequence[Turn]) -> list[Turn]:
    """Return the messages with each result as one of its own, at its call's place. An empty result fills a gap."""
    if not any("tool_calls" in turn or "tool_responses" in turn for turn in chat):
        return list(chat)
    messages = with_results_apart(chat)
    for calling in reversed([*rounds_of(messages)]):
        answers = [*calling.answers]
        while answers and answers[-1] is None and not calling.surplus:
            answers.pop()
        results = [answer or _empty_result(call) for call, answer in zip(calling.calls, answers, strict=False)]
        messages[calling.results.start : calling.results.stop] = results + calling.surplus
    return messages


def with_call_ids(chat: Sequence[Turn]) -> list[Turn]:
    """Give calls and results ids where theirs don't pair them. Gemma 4's template finds a result's name by its id."""
    messages = list(chat)
    for calling in rounds_of(chat):
        ids = [call.get("id") for call in calling.calls]
        result_ids = [chat[place].get("tool_call_id") for place in calling.results]
        if all(result_id is not None and ids.count(result_id) == 1 for result_id in result_ids):
            continue
        new_ids = [f"call{number:05}" for number in range(len(ids))]
        for place, call_id in zip(calling.results, new_ids, strict=False):
            messages[place] = chat[place] | {"tool_call_id": call_id}
        unused = iter(new_ids)
        for place in range(calling.start, calling.results.start):
            if calls := _calls(chat[place]):
                messages[place] = chat[place] | {"tool_calls": [call | {"id": next(unused)} for call in calls]}
    return messages


def with_results_apart(chat: Sequence[Turn]) -> list[Turn]:
    """Split each message that holds `tool_responses`, as Gemma's may, into its calls, their results and its text."""
    return [message for turn in chat for message in (_split(turn) if turn.get("tool_responses") else [turn])]


def name_of(call: Call) -> str:
    return str(call.get("function", call).get("name"))


def _calls(turn: Turn) -> list[Call]:
    calls = turn.get("tool_calls")
    return [call for call in calls if isinstance(call, dict)] if isinstance(calls, list) else []


def _speaker(turn: Turn) -> str:
    return "tool" if turn["role"] in RESULT_ROLES else str(turn["role"])


def _paired(calls: list[Call], results: list[Turn], call_ids: set[str]) -> tuple[list[Turn | None], list[Turn]]:
    """Return each call's result, and the other results: paired by id, else by name, else in order.

    A result whose id is among the conversation's `call_ids` answers no call with another id.
    """

    def has_both(call: Call, result: Turn) -> bool:  # some logs give all calls one id
        return has_id(call, result) and has_name(call, result)

    def has_id(call: Call, result: Turn) -> bool:
        return "id" in call and str(call["id"]) == str(result.get("tool_call_id"))

    def has_name(call: Call, result: Turn) -> bool:
        return may_answer(call, result) and name_of(call) == result.get("name")

    def may_answer(call: Call, result: Turn) -> bool:
        return has_id(call, result) or str(result.get("tool_call_id")) not in call_ids

    answers: list[Turn | None] = [None] * len(calls)
    for matches in (has_both, has_id, has_name, may_answer):
        waiting, results = results, []
        for result in waiting:
            free = (place for place, call in enumerate(calls) if answers[place] is None and matches(call, result))
            place = next(free, None)
            if place is None:
                results.append(result)
            else:
                answers[place] = result
    return answers, results


def _empty_result(call: Call) -> Turn:
    result = {"role": "tool", "name": name_of(call), "content": ""}
    return result | {"tool_call_id": call["id"]} if "id" in call else result


def _split(turn: Turn) -> list[Turn]:
    rest = {key: value for key, value in turn.items() if key != "tool_responses"}
    responses = turn["tool_responses"]
    messages = [rest | {"content": ""}] if _calls(turn) else []
    messages += map(_result, responses if isinstance(responses, list) else [responses])
    if turn["content"].strip():
        text_alone: Turn = {key: turn[key] for key in ("role", "content", "weight") if key in turn}
        messages.append(text_alone if _calls(turn) else rest)
    return messages


def _result(response: Any) -> Turn:
    labelled = response if isinstance(response, dict) and "response" in response else {"response": response}
    value = labelled["response"]
    text = value if isinstance(value, str) else json.dumps(value, ensure_ascii=False, default=str)
    labels = {"name": labelled.get("name"), "tool_call_id": labelled.get("tool_call_id", labelled.get("id"))}
    return {"role": "tool", "content": text} | {key: label for key, label in labels.items() if label is not None}
