"""Sampling masks from the likeliest processed log-probs, against vLLM's own top-k and top-p on logits that tie."""

import numpy as np
import pytest

from megarl.rollout.engines.logprobs import TokenLogprobs, listed_tokens, logprobs_for
from megarl.rollout.engines.messages import Sampling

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


def sampling(top, keeps_support):
    return Sampling(1.0, 1.0, TOP_K, 9, keeps_support=keeps_support, top_logprobs=top)


@pytest.mark.parametrize(
    ("top", "keeps_support", "width"), [(2, False, 2), (99, False, 60), (2, True, 2), (99, True, 22)]
)
def test_the_top_logprobs_of_a_response_with_drafts_are_cut_with_it(top, keeps_support, width):
    logits, logprobs = (
        np.random.default_rng(0).normal(size=(40, VOCABULARY)),
        logprobs_for(sampling(top, keeps_support), 60),
    )
    for of_others, step in enumerate(np.split(logits, 20)):
        rows = [reported(row, np.argsort(-row)[1], logprobs.columns + of_others) for row in step]
        logprobs.add(*map(np.concatenate, zip(*rows, strict=True)))
    found, likeliest = logprobs.arrays(39), -np.sort(-logits[:39])[:, :TOP_K]
    expected = np.full((39, VOCABULARY), -np.inf)
    expected[:, :TOP_K] = likeliest - np.logaddexp.reduce(likeliest, 1, keepdims=True)
    assert found["top_logprobs"] == pytest.approx(expected[:, :width], abs=1e-6)
    assert np.array_equal(found["top_ids"][:, :2], np.argsort(-logits[:39])[:, :2])
    assert (found["top_ids"].dtype, found["top_logprobs"].dtype) == (np.int32, np.float32)
    assert ("support_ids" in found) == keeps_support


def test_top_logprobs_lie_within_a_mask_that_leaves_out_tied_tokens():
    logprobs = logprobs_for(sampling(99, True), VOCABULARY)
    logprobs.add(*reported(np.array([2.0, 1.0, *[0.5] * 58]), 0, logprobs.columns))
    found = logprobs.arrays()
    assert found["top_ids"][0].tolist() == found["support_ids"].tolist()
    assert np.exp(found["top_logprobs"]).sum() == pytest.approx(1)
