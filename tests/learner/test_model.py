"""What the model at hand can do."""

import pytest
import torch

from megarl.config import LearnerConfig
from megarl.learner.model import can_share_prompts
from megarl.models.family import layers_of_stages
from megarl.ops import implementation


@pytest.mark.parametrize(("precision", "flash_attn"), [("fp32", "2.8.3"), ("bf16", "2.8.3"), ("bf16", "2.8.3.post2")])
def test_prompts_are_shared_by_default_with_any_attention(monkeypatch, precision, flash_attn):
    """On a pretended A100 with Transformer Engine, which fp32 doesn't use; with a flash-attn that it knows, or not."""
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda: (8, 0))
    monkeypatch.setattr(implementation, "find_spec", lambda name: name)
    monkeypatch.setattr(implementation, "version", lambda name: flash_attn)
    assert can_share_prompts(LearnerConfig(), precision)
    assert can_share_prompts(LearnerConfig(share_prompts=True), precision)


@pytest.mark.parametrize(
    ("layers", "stages", "expected"),
    [
        (4, 2, [2, 2]),
        (5, 2, [3, 2]),
        (30, 4, [7, 8, 8, 7]),
        (7, 3, [2, 3, 2]),
        (94, 8, [11, 12, 12, 12, 12, 12, 12, 11]),
    ],
)
def test_what_does_not_divide_goes_to_the_middle_of_the_pipeline(layers, stages, expected):
    assert layers_of_stages(layers, stages) == expected
