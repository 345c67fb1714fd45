"""A response to train on."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(eq=False)
class Drawn:
    """A sampled response. The lists other than `context` have an entry for each of its tokens."""

    name: str
    index: int | str  # within its group; or "greedy"
    context: list[int]  # what the policy read: the prompt, then the response as the chat template writes it
    tokens: list[int]
    own: list[bool]  # whether the policy sampled the token, not an environment
    logprobs: list[float]  # the engine's
    versions: list[int]  # of the weights that sampled
    reward: float
    correct: bool
    valid: bool  # whether it has a verdict
    truncated: bool
    routes: list | None = None  # [tokens read, layers, experts a token]: the engine's, if the policy is to follow them
    support: list[list[int]] | None = None  # with sampling masks: the tokens that each own one was sampled among
    limit: int | None = None  # of its task's responses

    def of_own(self, values: list) -> list:
        return [value for value, own in zip(values, self.own, strict=True) if own]
