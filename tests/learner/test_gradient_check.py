"""When finite differences call a gradient wrong, and that they don't call a right one so."""

import math

import pytest
import torch
import torch.nn.functional as F
from safetensors.torch import load_file, save_file
from tiny_models import QWEN_ROPE, make_model, plant_large_biases

from megarl.config import load_config
from megarl.learner.checks.gradient_check import _AMPLIFIED, Ratio, _shows_gross_error, check_gradient
from megarl.learner.checks.parameter_groups import ParameterGroup
from megarl.learner.learner import Learner
from megarl.loop.self_check import trial_texts
from megarl.models.family import read_hf_config
from megarl.run.models import with_models


@pytest.mark.parametrize(
    ("ratios", "is_gross"),
    [
        ([(0.0, 0.05), (0.02, 0.02)], True),
        ([(2.0, 0.1), (1.9, 0.2), (2.6, 1.5)], True),
        ([(math.nan, 0.0)] * 2, True),
        ([(0.1, 0.05), (1.0, math.inf)], False),  # no second step size
        ([(0.4, 0.3), (0.5, 0.2)], False),  # noise
        ([(0.05, 0.02), (0.15, 0.03), (0.5, 0.1)], False),  # it rises as the step shrinks: the loss saturates
        ([(0.7, 0.01), (0.7, 0.01)], False),
    ],
)
def test_only_one_gross_ratio_at_several_step_sizes_is_an_error(ratios, is_gross):
    assert _shows_gross_error([Ratio(*ratio) for ratio in ratios], 0.0) == is_gross


@pytest.mark.parametrize(("ratio", "is_gross"), [(0.4, False), (0.2, True), (-1.0, True), (2.0, True)])
def test_rounding_errors_as_large_as_the_gradient_excuse_only_half_of_a_ratio(ratio, is_gross):
    assert _shows_gross_error([Ratio(ratio, 0.01)] * 2, 1.0) == is_gross


def test_a_doubled_gradient_is_an_error_beside_the_rounding_of_a_trained_model_in_fp8():
    assert _shows_gross_error([Ratio(0.5, 0.03)] * 2, _AMPLIFIED * 0.11)


def checked(mesh, *overrides):
    """Return the built-in model's learner, and a function that checks it."""
    config = with_models(load_config("quickstart", ["learner={}", *overrides]), resume=False)
    learner = Learner(config, config.recipe, read_hf_config(config.model.path), mesh)
    return learner, lambda: check_gradient(learner, trial_texts(config.model.path))


def change_attentions_gradient(monkeypatch, change):
    attend = F.scaled_dot_product_attention

    def with_wrong_backward(*arguments, **options):
        output = attend(*arguments, **options)
        if output.requires_grad:
            output.register_hook(change)
        return output

    monkeypatch.setattr(F, "scaled_dot_product_attention", with_wrong_backward)


@pytest.mark.slow
@pytest.mark.parametrize("settings", ["recipe=grpo", "recipe=gspo", "learner.lora.rank=4"])
def test_a_right_gradient_in_fp32_has_a_ratio_of_one(mesh, settings):
    check = checked(mesh, settings)[1]()
    assert not check.wrong and not check.inconclusive and len(check.passed) >= 3
    assert [*check.passed.values()] == pytest.approx([1] * len(check.passed), abs=0.02)


@pytest.mark.slow
def test_a_nan_gradient_is_wrong_but_a_nan_loss_decides_nothing(mesh, monkeypatch):
    learner, check = checked(mesh)
    change_attentions_gradient(monkeypatch, lambda gradient: gradient * torch.nan)
    assert "measured / predicted change of the loss is nan for attention inputs" in check().wrong
    next(learner.policy.module.parameters()).data.fill_(torch.nan)
    assert not any(vars(check()).values())


@pytest.mark.slow
def test_an_enormous_gradient_is_wrong_and_a_missing_one_too(mesh, monkeypatch):
    factor, check = [1e6], checked(mesh, "model.precision=bf16")[1]
    change_attentions_gradient(monkeypatch, lambda gradient: gradient * factor[0])
    assert any(finding.endswith("0.00 for attention inputs") for finding in check().wrong)
    factor[0] = 0
    assert check().wrong[0].startswith("no gradient reaches decoder.layers.0.")


@pytest.mark.slow
def test_a_gradient_that_is_rightly_zero_is_no_fault(mesh):
    learner, check = checked(mesh)
    for layer in learner.policy.module.layers:
        layer.self_attention.linear_proj.weight.data.zero_()
    result = check()
    assert not result.wrong and not result.unconfirmed and "attention inputs" not in result.passed


@pytest.mark.slow
def test_a_gradient_that_large_biases_fill_with_rounding_errors_is_no_fault(mesh, tmp_path):
    file = make_model(tmp_path / "model", "qwen2", **QWEN_ROPE) / "model.safetensors"
    tensors = {name: x / (2 if ".layers." in name and x.dim() > 1 else 1) for name, x in load_file(file).items()}
    plant_large_biases(tensors, seed=3)
    save_file(tensors, file, metadata={"format": "pt"})
    result = checked(mesh, f"model.path={file.parent}", "model.precision=bf16")[1]()
    assert not result.wrong and result.inconclusive["attention inputs"] < 0.63


def test_layers_are_not_compared_where_the_reference_has_no_room(mesh, monkeypatch):
    empty = torch.empty

    def without_room(*size, **options):
        if options.get("dtype") is torch.uint8 and size[0] > 2**20:
            raise torch.OutOfMemoryError
        return empty(*size, **options)

    check = checked(mesh)[1]
    monkeypatch.setattr(torch, "empty", without_room)
    result = check()
    assert not result.wrong and [*result.closest] == ["embedding", "sums"]


@pytest.mark.slow
def test_an_error_that_the_second_batch_does_not_confirm_is_inconclusive(mesh, monkeypatch):
    learner, check = checked(mesh)
    factors = iter([10.0] * 2 * learner.arch.num_layers)  # the first batch's two micro-batches
    change_attentions_gradient(monkeypatch, lambda gradient: gradient * next(factors, 1.0))
    result = check()
    assert not result.wrong and result.inconclusive["attention inputs"] < 0.2


def test_an_error_while_weights_are_stepped_restores_them(mesh, monkeypatch):
    learner, check = checked(mesh, "learner.lora.rank=4")
    before, step = [weight.clone() for weight in learner.policy.weights], ParameterGroup.step
    monkeypatch.setattr(ParameterGroup, "step", lambda group, size: step(group, size) / 0)
    with pytest.raises(ZeroDivisionError):
        check()
    assert all(map(torch.equal, before, learner.policy.weights, strict=True))
