"""What DeepEP needs is checked before the engines start. The emulated lane trains through its interface."""

from types import SimpleNamespace

import pytest
import torch
from sync_table import shipped

from megarl.config.model_rules import check_training
from megarl.learner.megatron_patches import forget_routing
from megarl.learner.model import check_flex_dispatcher
from megarl.types import UserError

FLEX = "learner.megatron.moe_token_dispatcher_type=flex"


@pytest.mark.parametrize(("has_gpus", "said"), [(False, "needs GPUs"), (True, "needs the package deep_ep")])
def test_a_machine_without_it_is_refused(has_gpus, said, monkeypatch):
    configs = [shipped("moonlight_16b_a3b", *settings)[0] for settings in ((), (FLEX,))]
    monkeypatch.setattr(torch.cuda, "is_available", lambda: has_gpus)
    check_flex_dispatcher(configs[0].learner)
    with pytest.raises(UserError, match=f"^{FLEX} .*{said}"):
        check_flex_dispatcher(configs[1].learner)


@pytest.mark.parametrize(
    ("setting", "said"), [("model.precision=fp32", "only in bf16"), ("learner.expert_model_parallel_size=1", "= 1")]
)
def test_what_its_kernels_lack_is_refused(setting, said):
    config, arch, _ = shipped("moonlight_16b_a3b", FLEX, setting)
    with pytest.raises(UserError, match=f"^{FLEX}: .*{said}"):
        check_training(arch, config)


def test_its_buffer_takes_the_place_of_the_all_to_alls():
    assert shipped("moonlight_16b_a3b")[2].nccl - shipped("moonlight_16b_a3b", FLEX)[2].nccl == pytest.approx(3.06 - 2)


def test_the_dispatcher_holds_no_tensor_after_a_layer():
    # Only here: megarl.learner must be imported before Megatron is.
    from megatron.core.transformer.moe.token_dispatcher import MoEFlexTokenDispatcher, _DeepepManager

    dispatcher, manager = MoEFlexTokenDispatcher.__new__(MoEFlexTokenDispatcher), SimpleNamespace()
    vars(dispatcher).update(shared_experts=None, hidden_shape=(3, 1, 2), _comm_manager=manager)
    manager.num_experts, manager.router_topk, manager.capacity_factor = 4, 2, None
    _DeepepManager.setup_metadata(manager, torch.ones(3, 4), torch.rand(3, 4, requires_grad=True))
    assert manager.token_probs.grad_fn
    forget_routing(dispatcher)
    dispatcher.combine_postprocess(torch.ones(3, 2))
    assert not any(map(torch.is_tensor, vars(manager).values()))
