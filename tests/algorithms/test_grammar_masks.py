"""Grammar masks from samples to a batch, and a teacher's likeliest tokens within them."""

import numpy as np
import torch

from megarl.algorithms.distillation import top_k_kl, within_grammar
from megarl.batch import Credit
from megarl.batches.samples import SelectedSamples
from megarl.grammar_masks import is_forced, packed
from megarl.types import Prompt, Sample, SampleGroup

ONE, TWO = packed(bytes([0b0100])), packed(bytes([0b0110]))


def test_each_token_of_a_batch_has_its_own_samples_mask():
    def sample(index=None, masks=None):
        ids, index = np.array([2, 2], np.int32), index and np.array(index, np.int32)
        return Sample(0, ids, np.zeros(2, np.float32), "", "stop", ids, grammar_index=index, grammar_masks=masks)

    samples = [sample([0, 1], [ONE]), sample(), sample([1, 2], [TWO, ONE])]
    group = SampleGroup(Prompt("p", "", np.array([1], np.int32), "", "x"), samples)
    batch = (
        SelectedSamples([group], Credit(torch.ones(3, dtype=torch.bool), torch.ones(3))).select(torch.arange(3)).batch()
    )
    rows, table = batch.select(torch.tensor([2, 0])).allowed(torch.tensor([1, 2, 4, 5, -1]), 8)
    assert table[rows, 0].tolist() == [0b0110, 0b0100, 255, 0b0100, 255] and batch.grammar_masks == [ONE, TWO]
    assert batch.between(1, 2).allowed(torch.arange(3), 8) is None and is_forced(ONE) and not is_forced(TWO)


def test_a_policy_that_equals_its_teacher_within_a_mask_has_no_kl():
    teacher, table = torch.tensor([[0.4, 0.3, 0.2, 0.1]]).log(), torch.tensor([[255], [0b0110]], dtype=torch.uint8)
    policy = torch.tensor([[0.0, 0.6, 0.4, 0.0]]).log().requires_grad_()
    kl = top_k_kl(policy, within_grammar(torch.arange(4)[None], teacher, torch.tensor([1]), table))
    assert kl.abs() < 1e-4 and torch.autograd.grad(kl, policy)[0].isfinite().all()
