"""The log-probs of a response in progress and, for sampling masks, the tokens among which each was sampled.

vLLM's processed log-probs are -inf for what top-p and top-k have cut, so the finite ones among the likeliest are the
mask. Unlike its `return_sampling_mask`, that is asked for per request: the engine still serves greedy and untruncated
requests, under either model runner.
"""

from __future__ import annotations

from typing import Any

import numpy as np


def listed_tokens(top_k: int) -> int:
    """Return how many tokens to ask for. Top-k also keeps all that tie with the k-th, as bf16 logits often do."""
    return 2 * top_k + 16


class TokenLogprobs:
    def __init__(self, listed: int) -> None:
        """`listed`: how many of the likeliest tokens the request has asked for."""
        self._listed, self._logprobs, self._supports = listed, list[float](), list[np.ndarray]()

    def add(self, ids: np.ndarray, logprobs: np.ndarray) -> None:
        """Take vLLM's [new tokens, columns]: the sampled token, then the likeliest, as many as any request wants."""
        if not self._listed:
            return self._logprobs.extend(logprobs[:, 0].tolist())
        for tokens, values in zip(ids[:, : self._listed + 1], logprobs[:, : self._listed + 1], strict=True):
            is_kept = (values > -np.inf) & (tokens != tokens[0])
            is_kept[0] = True
            self._supports.append(tokens[is_kept].astype(np.int32))
            # If even more tokens tie, engine and learner both normalise over the listed ones.
            total = np.logaddexp.reduce(values[is_kept].astype(np.float64)) if values[-1] > -np.inf else 0.0
            self._logprobs.append(float(values[0] - total))

    def arrays(self, tokens: int | None = None) -> dict[str, Any]:
        """Return fields of a Response of so many tokens. Drafts that were accepted after a stop string aren't kept."""
        arrays, supports = {"logprobs": np.array(self._logprobs[:tokens], np.float32)}, self._supports[:tokens]
        if self._listed:
            arrays["support_sizes"] = np.array([len(ids) for ids in supports], np.int32)
            arrays["support_ids"] = np.concatenate(supports)
        return arrays
