"""The token limits of the rows of sft and dpo."""

from typing import NamedTuple

from megarl.config import Config, DataConfig
from megarl.config.data import SFT_LIMITS
from megarl.models.family import architecture, read_hf_config
from megarl.types import Form

ROW_LIMITS = {"micro_batch_tokens", "share_prompts", "packing", "router_aux_loss"}  # keys of `learner` that select rows


class Limits(NamedTuple):
    """The most tokens of the rows of one form."""

    prompt: int
    response: int  # of each of the assistant's turns
    sequence: int
    keys: list[str]  # what sets them, for messages


def token_limits(config: Config, form: Form) -> Limits:
    """Return a form's limits. Those of RL's prompts and responses apply only to problems, and only if they are set."""
    positions = architecture(read_hf_config(config.model.path, dequantized=True)).max_position_embeddings
    bounds = {f"the model's {positions} positions": positions, "learner.micro_batch_tokens": config.micro_batch_tokens}
    if config.data.max_sequence_tokens:
        bounds["data.max_sequence_tokens"] = config.data.max_sequence_tokens
    tightest = min(bounds, key=bounds.__getitem__)
    room = bounds[tightest]
    names = config.sft_limits if form == "problem" else []
    prompt = min(config.data.max_prompt_tokens, room) if "prompt" in names else room
    response = config.rollout.max_response_tokens if "response" in names else room
    keys = [SFT_LIMITS[name] for name in names]
    if prompt + response <= room:
        return Limits(prompt, response, prompt + response, keys)
    return Limits(prompt, response, room, [*keys, tightest])


def data_of_form(config: Config, form: Form) -> DataConfig:
    """Return the data section as it applies to the rows of a form."""
    data = config.data if form == "problem" else config.data.without_templates()
    changes: dict[str, object] = {"max_prompt_tokens": token_limits(config, form).prompt}
    if form == "text":
        changes["chat_template"] = False
    if config.run.job == "dpo":
        changes["assistant_turns"] = "last"  # the turns of a prompt are the same on both sides
    return data.model_copy(update=changes)
