"""What megarl init writes for conversations, texts and preference pairs: a config for sft or dpo."""

import json
from typing import NamedTuple

from megarl.config.jobs import LEARNING_RATES
from megarl.data.benchmarks import messages_in
from megarl.data.columns import Row, has, names_of, value_of
from megarl.types import UserError

CONVERSATIONS = ("messages", "conversations", "conversation")
PROMPTS = ("prompt", "question", "problem", "instruction", "query", "input")
RESPONSES = ("completion", "output", "response")  # written to be imitated, unlike a ground truth
SOLUTIONS = ("solution", "answer")
ROWS_PER_STEP = {"GPUs": 64, "CPUs": 8}
FEWEST_STEPS = 8  # of an epoch, which leaves out the rows that are too few for another step
TEXT = """\
# {out}: for the model {model} and the {noun} of {data}, on {machine}.
#   megarl doctor {quoted}       what won't work on this machine
#   megarl {job} {quoted}          every key: megarl's docs/configuration.md
run:
  job: {job}
  dir: {run}
  epochs: 1
model:
  path: {model}
  precision: {precision}
data:
  train: {data}
{columns}  validation: null             # held-out rows: another such file
schedule:
  prompts_per_step: {rows}         # {noun} a step
optim:                         # lr is {rates.full:g}, or {rates.lora:g} with learner.lora, unless you set it
  lr_schedule: cosine
  warmup_ratio: 0.03
"""
DPO = """\
dpo:
  beta: 0.1                    # a higher one stays closer to the reference, which is the initial model
"""


class Offline(NamedTuple):
    """What some rows are for."""

    job: str
    noun: str
    keys: dict[str, str]  # of the section `data`

    @property
    def summary(self) -> str:
        columns = " and ".join(dict.fromkeys(self.keys.values()))
        return f"the rows are {self.noun}, in {columns}"

    def text(self, keys: dict[str, str], rows: int, **parts: object) -> str:
        """Return the config. `keys`: further ones of `data`, as YAML; `parts`: the other fields of TEXT."""
        named = {key: json.dumps(column) for key, column in self.keys.items()} | keys
        columns = "".join(f"  {key}: {value}\n" for key, value in named.items())
        rates = LEARNING_RATES[self.job]
        text = TEXT.format(job=self.job, noun=self.noun, columns=columns, rows=rows, rates=rates, **parts)
        return text + DPO if self.job == "dpo" else text


def offline_job(data: str, row: Row, job: str | None, has_ground_truth: bool) -> Offline | None:
    """Return what a row is for, or None for RL. `job`: the user's choice, if any. Raises UserError."""
    if job == "train":
        return None
    is_pair = has(row, "chosen") and has(row, "rejected")
    if is_pair and job != "sft":
        prompt = _first_filled(row, (*PROMPTS, *(name for name in CONVERSATIONS if not _is_finished(row, name))))
        keys = {"prompt_key": prompt} if prompt else {}
        return Offline("dpo", "preference pairs", keys | {"chosen_key": "chosen", "rejected_key": "rejected"})
    if job == "dpo":
        raise UserError(f"{data}: --job dpo needs the columns chosen and rejected; it has {', '.join(names_of(row))}")
    if has_ground_truth and job is None:
        return None
    demonstrations = _demonstrations(row, (*RESPONSES, *SOLUTIONS, "chosen") if job else RESPONSES)
    if job and not demonstrations:
        raise UserError(
            f"{data}: --job sft needs messages, a text, or a prompt and a completion; it has {', '.join(names_of(row))}"
        )
    return demonstrations


def _demonstrations(row: Row, responses: tuple[str, ...]) -> Offline | None:
    others = [name for name in row if name not in (*PROMPTS, *RESPONSES, "rejected")]  # a prompt may end with a prefill
    if column := next((name for name in (*CONVERSATIONS, *others) if _is_finished(row, name)), None):
        return Offline("sft", "conversations", {"prompt_key": column, "answer_key": column})
    prompt, response = _first_filled(row, (*PROMPTS, *CONVERSATIONS)), _first_filled(row, responses)
    if prompt and response:
        return Offline("sft", "demonstrations", {"prompt_key": prompt, "answer_key": response})
    if not prompt and _first_filled(row, ("text",)):
        return Offline("sft", "texts", {"text_key": "text"})
    return None


def _first_filled(row: Row, columns: tuple[str, ...]) -> str | None:
    return next((name for name in columns if has(row, name) and value_of(row, name) not in (None, "", [])), None)


def _is_finished(row: Row, column: str) -> bool:
    """Return whether a column holds a conversation in which the assistant has the last word."""
    if not has(row, column):
        return False
    try:
        roles = [turn["role"] for turn in messages_in("", row, column, "")]
    except UserError:  # such as an image among a message's parts, which data.images takes out first
        messages = value_of(row, column) if isinstance(value_of(row, column), list) else []
        roles = [message.get("role") for message in messages if isinstance(message, dict)]
    return len(roles) > 1 and roles[-1] == "assistant"
