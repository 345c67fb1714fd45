"""The log-probs of a response in progress, with each token's sampling mask and top log-probs if they are wanted.

vLLM's processed log-probs are -inf for what top-p and top-k have cut, so the finite ones among the likeliest are the
mask. Unlike its `return_sampling_mask`, that is asked for per request: the engine still serves greedy and untruncated
requests, under either model runner.
"""

from typing import Any

import numpy as np

from megarl.rollout.engines.messages import Sampling

BUFFERED = 16  # tokens whose masks are found together: for a single row, NumPy's overhead is most of the time


def listed_tokens(top_k: int) -> int:
    """Return how many tokens to ask for. Top-k also keeps all that tie with the k-th, as bf16 logits often do."""
    return 2 * top_k + 16


class TokenLogprobs:
    def __init__(self, listed: int) -> None:
        """`listed`: among how many of the likeliest tokens to find the sampling masks; 0 without masks."""
        self.columns = listed  # of vLLM's `logprobs`
        self._listed, self._logprobs = listed, list[float]()
        self._sizes, self._supports = list[int](), list[np.ndarray]()
        self._rows = 0  # that are buffered
        if listed:
            self._allocate(2)

    def add(self, ids: np.ndarray, logprobs: np.ndarray) -> None:
        """Take vLLM's [new tokens, columns]: the sampled token, then the likeliest, as many as any request wants."""
        if not self._listed:
            if len(logprobs) == 1:  # as in every step without drafts, where a slice would take most of the time
                return self._logprobs.append(logprobs.item(0))
            return self._logprobs.extend(logprobs[:, 0].tolist())
        for row in range(len(ids)):
            # The likeliest come first, so only the columns up to the first -inf are copied.
            if self._width <= self._listed and logprobs.item(row, self._width - 1) > -np.inf:
                self._find_masks()
                self._allocate(int(np.count_nonzero(logprobs[row] > -np.inf)) + 16)
            self._ids[self._rows], self._values[self._rows] = ids[row, : self._width], logprobs[row, : self._width]
            self._rows += 1
            if self._rows == BUFFERED:
                self._find_masks()

    def add_sampled(self, logprobs: list[float]) -> None:
        """Take the sampled tokens' log-probs, which is all that is needed without `columns`."""
        self._logprobs += logprobs

    def arrays(self, tokens: int | None = None) -> dict[str, Any]:
        """Return fields of a Response of so many tokens. Drafts that were accepted after a stop string aren't kept."""
        masks = {}
        if self._listed:
            self._find_masks()
            masks["support_sizes"] = np.array(self._sizes[:tokens], np.int32)
            masks["support_ids"] = np.concatenate(self._supports)[: sum(self._sizes[:tokens])]
        return {"logprobs": np.array(self._logprobs[:tokens], np.float32), **masks}

    def _allocate(self, width: int) -> None:
        self._width = min(width, self._listed + 1)
        self._ids, self._values = (np.empty((BUFFERED, self._width), kind) for kind in (np.int32, np.float32))

    def _find_masks(self) -> None:
        ids, values = self._ids[: self._rows], self._values[: self._rows]
        is_kept = (values > -np.inf) & (ids != ids[:, :1])
        is_kept[:, 0], self._rows = True, 0
        self._supports.append(ids[is_kept])
        self._sizes += is_kept.sum(1, dtype=np.int32).tolist()
        sampled = values[:, 0].astype(np.float64)
        # If even more tokens tie, engine and learner both normalise over the listed ones.
        for row in np.flatnonzero(values[:, -1] > -np.inf):
            sampled[row] -= np.logaddexp.reduce(values[row, is_kept[row]].astype(np.float64))
        self._logprobs += sampled.tolist()


class TopLogprobs(TokenLogprobs):
    """Also keeps the `top` likeliest tokens of each position, with their log-probs."""

    def __init__(self, listed: int, top: int) -> None:
        super().__init__(listed)
        self.columns = listed or top
        self._kept = 1 + min(top, self.columns)  # a mask has no token beyond the listed ones
        self._top_ids, self._top_values = bytearray(), bytearray()  # copies: a view would keep the whole batch's arrays
        self._dtypes: tuple[Any, Any] = np.int32, np.float32

    def add(self, ids: np.ndarray, logprobs: np.ndarray) -> None:
        super().add(ids, logprobs)
        self._dtypes = ids.dtype, logprobs.dtype
        self._top_ids += ids[:, : self._kept].tobytes()
        self._top_values += logprobs[:, : self._kept].tobytes()

    def arrays(self, tokens: int | None = None) -> dict[str, Any]:
        fields = super().arrays(tokens)
        ids = np.frombuffer(self._top_ids, self._dtypes[0]).reshape(-1, self._kept)[:tokens]
        values = np.frombuffer(self._top_values, self._dtypes[1]).reshape(-1, self._kept)[:tokens]
        renormalisation = fields["logprobs"] - values[:, 0]  # 0 unless a mask has left out tokens that tie
        top_logprobs = (values[:, 1:] + renormalisation[:, None]).astype(np.float32)
        return fields | {"top_ids": ids[:, 1:].astype(np.int32), "top_logprobs": top_logprobs}


def logprobs_for(sampling: Sampling, vocabulary_size: int) -> TokenLogprobs:
    """Return an empty collector of the log-probs that a request's `sampling` asks for."""
    listed = min(listed_tokens(sampling.top_k), vocabulary_size) if sampling.keeps_support else 0
    if sampling.top_logprobs:
        return TopLogprobs(listed, min(sampling.top_logprobs, vocabulary_size))
    return TokenLogprobs(listed)
