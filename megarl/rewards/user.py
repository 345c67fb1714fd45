"""The user's own reward function, `reward.name: module:function`. Its parameters decide how it is called.

    function(response, answer, **columns) -> bool | float                                       megarl's own
    function(prompts, completions, **columns) -> list[float | None]                             as for TRL's GRPOTrainer
    function(data_source, solution_str, ground_truth, extra_info) -> float | {"score": float}   as for verl

Workers import the module, with the folder that megarl was started in on the path; the trainer never does. The function
must depend on its arguments only. An exception or another return value is the status `error`.
"""

from __future__ import annotations

import asyncio
import inspect
import json
from collections.abc import Callable
from functools import cache
from typing import Any

from megarl.plugins.loader import Unusable, load_function, number_of
from megarl.types import Prompt

MAX_CHARACTERS = 1 << 20  # of a response
OF_TRAINER = ("completion_ids", "trainer_state", "log_extra", "log_metric")  # only TRL's trainer can pass these
Parameters = dict[str, inspect.Parameter]


def told(prompt: Prompt) -> str:
    """Return what a function may know of a problem, as JSON."""
    parts = {"answer": prompt.answer, "prompt": prompt.turns or prompt.text, "source": prompt.source}
    return json.dumps(parts | {"columns": prompt.columns}, ensure_ascii=False)


def score(name: str, response: str, reference: str) -> float | None:
    """Return the function's score, or None if it has no verdict.

    Raises whatever the function raises, and TypeError if its result is no score.
    """
    function, problem = load(name), json.loads(reference)
    parameters = _parameters(function)
    if "completions" in parameters:
        result = _as_for_trl(function, parameters, response, problem)
        if result is None:
            return None
    elif "solution_str" in parameters:
        known = {"extra_info": problem["columns"], "data_source": problem["source"]} | problem["columns"]
        known |= {"solution_str": response, "ground_truth": problem["answer"]}
        result = _called(function, parameters, known)
        result = result.get("score") if isinstance(result, dict) else result
    else:
        further = dict(list(parameters.items())[2:])
        known = {name: value for name, value in problem["columns"].items() if name not in list(parameters)[:2]}
        result = _called(function, further, known, response, problem["answer"])
    return number_of(result)


def _as_for_trl(function: Callable[..., Any], parameters: Parameters, response: str, problem: dict[str, Any]) -> Any:
    """Call a function written for TRL with a batch of one. A conversation's completion is a list of messages."""
    is_text = isinstance(problem["prompt"], str)
    columns = {"answer": problem["answer"]} | problem["columns"]
    known = {name: [value] for name, value in columns.items()}
    known["prompts"] = [problem["prompt"]]
    known["completions"] = [response if is_text else [{"role": "assistant", "content": response}]]
    try:
        result = _called(function, parameters, known)
    except TypeError as error:
        if is_text and "string indices" in str(error):
            raise TypeError(f"{error}: completions are texts, as data.prompt_key holds texts") from None
        raise
    if not isinstance(result, (list, tuple)) or len(result) != 1:
        raise TypeError(f"the function returned {result!r:.60} for one completion, not a list of one number")
    return result[0]


def _called(function: Callable[..., Any], parameters: Parameters, known: dict[str, Any], *given: str) -> Any:
    """Call the function with those of the known arguments that it takes, and await it if it is async."""
    takes_all = any(p.kind is p.VAR_KEYWORD for p in parameters.values())
    arguments = {name: value for name, value in known.items() if takes_all or name in parameters}
    for name, p in parameters.items():
        if p.default is p.empty and p.kind not in (p.VAR_POSITIONAL, p.VAR_KEYWORD) and name not in arguments:
            own = "add it to data.columns, and give it a default where not every set has it"
            instead = "give it a default" if name in OF_TRAINER else own
            raise TypeError(f"the function needs {name}, which is no column that it gets; {instead}")
    result = function(*given, **arguments)
    return asyncio.run(result) if inspect.iscoroutine(result) else result


@cache
def load(name: str) -> Callable[..., Any]:
    """Return the function that `module:function` names. Raises Unusable if there is none that fits."""
    function = load_function("reward.name", name)
    if not {"completions", "solution_str"} & _parameters(function).keys():
        try:
            inspect.signature(function).bind_partial("response", "answer")
        except TypeError as error:
            raise Unusable(
                f"reward.name={name}: the function must be callable as {name.partition(':')[2]}(response, answer), "
                f"or as for TRL or verl: {error}"
            ) from None
        except ValueError:  # a builtin without a signature
            pass
    return function


def _parameters(function: Callable[..., Any]) -> Parameters:
    try:
        return dict(inspect.signature(function).parameters)
    except ValueError:  # a builtin without a signature
        return {}


def guard(response: str) -> str | None:
    return f"longer than {MAX_CHARACTERS} characters" if len(response) > MAX_CHARACTERS else None
