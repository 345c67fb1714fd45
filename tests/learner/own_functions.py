"""What a user might put into a recipe."""

import runpy
from pathlib import Path

import torch

EXAMPLE = runpy.run_path(str(Path(__file__).parents[2] / "examples/own_algorithm/mine.py"))
mixed, gspo = EXAMPLE["mixed"], EXAMPLE["gspo"]


def clipped(logprobs, log_ratio, advantages):
    ratio = log_ratio.exp()
    return torch.minimum(ratio * advantages, ratio.clamp(0.8, 1.2) * advantages) - 0.01 * log_ratio**2


def in_order(logprobs, log_ratio, advantages, entropy, ref_logprobs):
    return advantages * log_ratio.cumsum(0).tanh() + 0.1 * entropy * (logprobs - ref_logprobs).mean()


def of_tokens(rewards, token_ids):
    return [(reward - 0.4) * (ids % 5 - 1) for reward, ids in zip(rewards, token_ids, strict=True)]
