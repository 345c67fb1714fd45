"""Sampling masks from the likeliest processed log-probs, against vLLM's own top-k and top-p on logits that tie."""

import numpy as np
import pytest

from megarl.rollout.engines.logprobs import TokenLogprobs, listed_tokens

TOP_K, VOCABULARY = 3, 60


def reported(logits, sampled, columns):
    """vLLM's row for a token: top-k keeps every logit that isn't below the k-th."""
    kept = np.where(logits >= np.sort(logits)[-TOP_K], logits, -np.inf)
    ids = np.array([sampled, *np.argsort(-kept, kind="stable")[:columns]])
    return ids[None], (kept - np.logaddexp.reduce(kept))[ids][None].astype(np.float32)


@pytest.mark.parametrize("tied", [1, 5, listed_tokens(TOP_K) - 2, 50])
@pytest.mark.parametrize("of_others", [0, 9])
def test_the_logprob_is_normalised_over_the_mask_however_many_tokens_tie(tied, of_others):
    """`of_others`: the columns that other requests of the batch have added."""
    logits = np.array([2.0, 1.0, *[0.5] * tied, *[-1.0] * (VOCABULARY - 2 - tied)])
    logprobs, sampled = TokenLogprobs(listed_tokens(TOP_K)), [0, 1 + tied]
    for token in sampled:
        logprobs.add(*reported(logits, token, listed_tokens(TOP_K) + of_others))
    found = logprobs.arrays()
    masks = np.split(found["support_ids"], found["support_sizes"][:1])
    for token, mask, logprob in zip(sampled, masks, found["logprobs"], strict=True):
        assert token in mask and len({*mask}) == len(mask)
        assert {*mask} == {*range(2 + tied)} if tied < 50 else {*mask} < {*range(2 + tied)}
        assert logprob == pytest.approx(logits[token] - np.logaddexp.reduce(logits[mask]), abs=1e-6)


def test_a_request_without_a_mask_takes_only_its_own_logprobs():
    logprobs = TokenLogprobs(0)
    logprobs.add(np.array([[4, 1], [5, 1]]), np.array([[-1.0, -0.5], [-2.0, -0.5]]))
    assert {name: array.tolist() for name, array in logprobs.arrays().items()} == {"logprobs": [-1.0, -2.0]}


def test_a_long_response_with_drafts_is_cut_with_its_masks():
    logits, logprobs = np.random.default_rng(0).normal(size=(150, VOCABULARY)), TokenLogprobs(listed_tokens(TOP_K))
    for step in np.split(logits, 75):
        rows = [reported(row, row.argmax(), listed_tokens(TOP_K)) for row in step]
        logprobs.add(*map(np.concatenate, zip(*rows, strict=True)))
    found, likeliest = logprobs.arrays(149), np.sort(logits[:149])[:, -TOP_K:]
    assert np.array_equal(found["support_ids"], np.argsort(-logits[:149])[:, :TOP_K].ravel())
    assert found["logprobs"] == pytest.approx(likeliest[:, -1] - np.logaddexp.reduce(likeliest, 1), abs=1e-6)
