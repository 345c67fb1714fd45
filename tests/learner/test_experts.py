"""Experts in grouped products: what each adds to its tokens, and every gradient, as by hand in float64."""

import pytest
import torch
from layout_ranks import config_for
from tiny_models import make_model

from megarl.learner.model import build_model, transformer_config
from megarl.learner.modules.experts import GroupedExperts
from megarl.models.family import read_hf_config

LAYOUT = (1, 1, 200, True, "none", True)


def by_hand(experts, hidden, counts, probs, clamp):
    answers = []
    for expert, x, share in zip(experts.local_experts, hidden.split(counts), probs.split(counts), strict=True):
        (w1, b1), (w2, b2) = [
            (layer.weight.double(), 0.0 if layer.bias is None else layer.bias.double())
            for layer in (expert.linear_fc1, expert.linear_fc2)
        ]
        gate, up = (x.double() @ w1.T + b1).chunk(2, -1)
        if clamp:
            gate, up = gate.clamp(max=7.0), up.clamp(-7.0, 7.0) + 1
        inner = gate * torch.sigmoid(gate * (1.702 if clamp else 1)) * up
        answers.append(share[:, None] * (inner @ w2.T + b2))
    return torch.cat(answers)


def leaving_what_was_there(x, y, *, offs, product=torch.nn.functional.grouped_mm):
    """As some GPUs do for the weights of groups without rows. Of nothing at all, nobody knows."""
    assert x.numel() and y.numel()
    out = product(x, y, offs=offs)
    if x.dim() == y.dim() == 2:
        out[offs.diff(prepend=offs.new_zeros(1)) == 0] = torch.nan
    return out


@pytest.mark.parametrize("counts", [[5, 0, 9, 2], [0, 0, 0, 0]], ids=str)
@pytest.mark.parametrize(("precision", "tolerance"), [("fp32", 1e-6), ("bf16", 1e-2)])
@pytest.mark.parametrize("family", ["qwen3_moe", "gpt_oss"])
def test_grouped_experts_answer_and_learn_as_defined(mesh, tmp_path, monkeypatch, family, precision, tolerance, counts):
    monkeypatch.setattr(torch.nn.functional, "grouped_mm", leaving_what_was_there)
    hf_config = read_hf_config(make_model(tmp_path / "model", family))
    torch.manual_seed(0)
    learner = config_for(str(tmp_path / "model"), LAYOUT).learner
    model = build_model(hf_config, transformer_config(hf_config, learner, precision), mesh)
    experts = model.layers[0].mlp.experts
    assert type(experts) is GroupedExperts
    hidden = (3 * torch.randn(sum(counts), 128)).to(model.config.params_dtype).requires_grad_()
    probs = torch.rand(sum(counts), requires_grad=True)
    learned = [hidden, probs, *experts.parameters()]
    for param in experts.parameters():
        torch.nn.init.normal_(param, std=0.1)

    answer, _ = experts(hidden, torch.tensor(counts), probs)
    wanted = by_hand(experts, hidden, counts, probs, clamp=family == "gpt_oss")
    direction = torch.randn_like(wanted)
    found = torch.autograd.grad(answer, learned, direction.to(answer.dtype))
    defined = torch.autograd.grad(wanted, learned, direction)

    assert answer.dtype == hidden.dtype
    for ours, theirs in zip([answer, *found], [wanted, *defined], strict=True):
        assert (ours - theirs).norm() <= tolerance * theirs.norm()
