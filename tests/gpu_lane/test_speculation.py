"""MTP and n-gram drafts leave the distribution of samples as it is, under vLLM's GPU worker on an emulated GPU."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import drafting
import emulated_gpu
import numpy as np
import pytest
import torch
from mtp_heads import add_head
from tiny_models import make_model
from transformers import AutoModelForCausalLM

pytestmark = [pytest.mark.processes, pytest.mark.full]
BINS = 8


def p_value(histogram, other=None):
    """Of Pearson's chi-squared test against a flat histogram, or against another of as many tokens."""
    expected = histogram.mean() if other is None else other
    statistic = ((histogram - expected) ** 2 / (expected if other is None else histogram + other)).sum()
    return float(torch.special.gammaincc(torch.tensor((BINS - 1) / 2).double(), torch.tensor(statistic / 2)))


@pytest.fixture(scope="module")
def sampled(emulated, tmp_path_factory):
    """sampled(seed, drafts) -> a histogram that is flat if tokens follow the policy; the acceptance lengths."""
    model = make_model(tmp_path_factory.mktemp("model"), "glm4_moe", num_hidden_layers=2, num_experts_per_tok=4)
    headless = shutil.copytree(model, tmp_path_factory.mktemp("headless") / "model")
    add_head(model)

    def sample(seed, *drafts, has_head=True):
        folder, policy = tmp_path_factory.mktemp("node"), model if has_head else headless
        reference = AutoModelForCausalLM.from_pretrained(policy, dtype=torch.float64, experts_implementation="eager")
        command = [
            sys.executable,
            drafting.__file__,
            policy,
            folder / "out.json",
            seed,
            *drafts,
        ]
        subprocess.run([*map(str, command)], env=os.environ | emulated_gpu.node(1, folder), check=True, timeout=900)
        rounds = json.loads(Path(folder / "out.json").read_text())
        tokens, logprobs = (
            torch.tensor([row for one in rounds for row in one[key]]) for key in ("token_ids", "logprobs")
        )
        with torch.no_grad():
            logits = reference(torch.cat([torch.tensor(drafting.PROMPTS * len(rounds)), tokens], 1)).logits
        every = (logits[:, -drafting.TOKENS - 1 : -1] / drafting.TEMPERATURE).softmax(-1)
        own = every.gather(-1, tokens[..., None])
        assert (own[..., 0].log() - logprobs).abs().max() < 1e-3
        # The randomised probability integral transform, with the likeliest token first: drafts are such tokens.
        places = (every * (every > own)).sum(-1) + own[..., 0] * np.random.default_rng(seed).random(tokens.shape)
        return np.histogram(places, BINS, (0, 1))[0], [one.get("engines/acceptance_length") for one in rounds]

    return sample


@pytest.fixture(scope="module")
def plain(sampled):
    histogram, lengths = sampled(1, 0)
    assert lengths == [None, None] and p_value(histogram) > 0.01
    return histogram


def test_samples_with_drafts_can_not_be_told_from_those_without(sampled, plain):
    histogram, lengths = sampled(2, 2)
    against_plain, against_policy = p_value(histogram, plain), p_value(histogram)
    print(f"p = {against_plain:.2g} against plain samples, {against_policy:.2g} against the policy; {lengths=}")
    assert min(lengths) > 1.7, "the head is lost in sleep or weight sync"  # of at most 3
    assert min(against_plain, against_policy) > 0.01


def test_samples_with_n_gram_drafts_can_not_be_told_from_those_without(sampled, plain):
    histogram, lengths = sampled(4, 4, has_head=False)
    against_plain, against_policy = p_value(histogram, plain), p_value(histogram)
    print(f"p = {against_plain:.2g} against plain samples, {against_policy:.2g} against the policy; {lengths=}")
    assert min(lengths) > 1.02 and min(against_plain, against_policy) > 0.01


def test_the_same_statistic_finds_drafts_that_are_rejected_too_often(sampled, plain):
    histogram, lengths = sampled(3, 2, "rejecting")
    print(f"p = {(p := p_value(histogram, plain)):.2g} with the bias; {lengths=}")
    assert p < 1e-4
