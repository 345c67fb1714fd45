"""A training step of Megatron-Core's own GPTModel, with its fusions on, for a shapes-only count.

It takes sizes, layout and precision from a config, and none of megarl's layers, passes or patches.
"""

import warnings
from dataclasses import fields
from functools import partial

import torch
import torch.distributed as dist
from emulated_gpu.device import host, launch
from megatron.core.distributed import DistributedDataParallel, finalize_model_grads
from megatron.core.extensions import transformer_engine
from megatron.core.models.gpt import experimental_attention_variant_module_specs as hybrid_specs
from megatron.core.models.gpt.gpt_layer_specs import get_gpt_decoder_block_spec
from megatron.core.models.gpt.gpt_model import GPTModel
from megatron.core.ops.loss import fused_cross_entropy
from megatron.core.optimizer import get_megatron_optimizer
from megatron.core.packed_seq_params import PackedSeqParams
from megatron.core.pipeline_parallel import get_forward_backward_func
from megatron.core.transformer.moe import moe_utils
from megatron.core.transformer.transformer_config import TransformerConfig

from megarl.learner.model import transformer_config
from megarl.learner.update_configs import ddp_config, optimizer_config
from megarl.models.family import architecture, read_hf_config

FUSIONS = """bias_activation_fusion bias_dropout_fusion apply_rope_fusion gradient_accumulation_fusion
    persist_layer_norm masked_softmax_fusion cross_entropy_loss_fusion"""
OF_EXPERTS = "moe_grouped_gemm moe_permute_fusion moe_router_fusion"


def fuse_cross_entropy():
    """Each step of Megatron's fused cross-entropy as one kernel, which touches its operands once: a lower bound."""

    def kernel(inputs, *results):
        launch("cross-entropy", inputs, results)
        return results

    def of_tokens(logits, *more):
        return logits.new_empty(*more, *logits.shape[:-1], dtype=torch.float32)

    def predicted(logits, labels, *_):
        return kernel([logits, labels], of_tokens(logits), of_tokens(logits), of_tokens(logits, 2), logits)

    vars(fused_cross_entropy).update(
        calculate_logits_max=lambda x: kernel([x], torch.empty_like(x, dtype=torch.float32), of_tokens(x)),
        calculate_predicted_logits=predicted,
        calculate_cross_entropy_loss=lambda x, sums: kernel([x, sums], x, of_tokens(x)),
        calculate_gradients=lambda x, *more: kernel([x, more], torch.empty_like(x, dtype=torch.bfloat16))[0],
    )


class TeCrossEntropy(torch.autograd.Function):
    """The three kernels of transformer_engine/pytorch/triton/cross_entropy.py. The logits become their gradient."""

    @staticmethod
    def forward(ctx, logits, labels, group, *_):
        loss, stats = (logits.new_zeros(*labels.shape, *more, dtype=torch.float32) for more in ((), (3,)))
        launch("cross-entropy", [logits, labels], [stats])
        if group.size() > 1:
            dist.all_gather_into_tensor(
                gathered := stats.new_zeros(group.size() * stats.numel()), stats.view(-1), group
            )
            stats = gathered
        launch("cross-entropy", [logits, labels, stats], [logits, loss])
        ctx.save_for_backward(logits.detach())
        return loss

    @staticmethod
    def backward(ctx, grad):
        launch("cross-entropy", [grad, ctx.saved_tensors], ctx.saved_tensors)
        return *ctx.saved_tensors, None, None, None


class TopK(torch.autograd.Function):
    """Transformer Engine's fused router: one kernel each way. Experts take turns, as with the emulation's top-k."""

    @staticmethod
    def forward(ctx, logits, count):
        probs, chosen = torch.empty_like(logits), torch.empty_like(logits, dtype=torch.bool)
        experts = (torch.arange(len(logits) * count) % logits.size(1)).view(-1, count)
        host(chosen).zero_().scatter_(1, experts, True)
        launch("router", [logits], [probs, chosen])
        ctx.save_for_backward(probs, chosen)
        ctx.mark_non_differentiable(chosen)
        ctx.set_materialize_grads(False)
        return probs, chosen

    @staticmethod
    def backward(ctx, grad, _):
        launch("router", [grad, ctx.saved_tensors], [result := torch.empty_like(grad)])
        return result, None


class Stock:
    """`loss`: native, or te, which Megatron-LM refuses by default as unstable."""

    def __init__(self, config, mesh, loss):
        moe_utils.te_general_gemm = transformer_engine.te_general_gemm
        moe_utils.fused_topk_with_score_function = lambda logits, topk, **_: TopK.apply(logits, topk)
        transformer_engine.te_parallel_cross_entropy = lambda *args, **_: TeCrossEntropy.apply(*args)
        fuse_cross_entropy()
        hf_config = read_hf_config(config.model.path)
        arch, ours = architecture(hf_config), transformer_config(hf_config, config.learner, config.model.precision)
        own = dict.fromkeys(f"{FUSIONS} {OF_EXPERTS * bool(arch.experts)}".split(), True)
        own |= {"cross_entropy_fusion_impl": loss, "finalize_model_grads_func": finalize_model_grads}
        own |= {"perform_initialization": False, "variable_seq_lengths": False}
        own |= {"experimental_attention_variant": "gated_delta_net"} if arch.recurrent else {}
        warnings.filterwarnings("ignore", "Transformer Engine cross entropy")
        settings = TransformerConfig(**{one.name: getattr(ours, one.name) for one in fields(TransformerConfig)} | own)
        if arch.recurrent:
            spec = hybrid_specs.get_transformer_block_with_experimental_attention_variant_spec(settings)
        else:
            spec = get_gpt_decoder_block_spec(settings, use_transformer_engine=True)
        model = GPTModel(
            settings,
            spec,
            arch.padded_vocab_size(mesh.tp_size),
            arch.max_position_embeddings,
            pre_process=mesh.is_first_stage,
            post_process=mesh.is_last_stage,
            share_embeddings_and_output_weights=arch.tied_embeddings,
            position_embedding_type="rope",
            rotary_percent=2 * len(ours.rotary_inv_freq) / arch.head_dim,
        ).to(mesh.device, torch.bfloat16)
        self.model = DistributedDataParallel(settings, ddp_config(config.learner, sharded=True), model)
        optimizer = optimizer_config(config.optim, config.learner, torch.bfloat16, sharded=True)
        self.optimizer = get_megatron_optimizer(optimizer, [self.model])

    def update(self, micro_batches):
        """`micro_batches`: the cu_seqlens of each."""
        self.model.zero_grad_buffer()
        self.optimizer.zero_grad()
        get_forward_backward_func()(
            forward_step_func=_forward_step,
            data_iterator=iter(micro_batches),
            model=self.model,
            num_microbatches=len(micro_batches),
            seq_length=int(micro_batches[0][-1]),
            micro_batch_size=1,
        )
        self.optimizer.step()


def _forward_step(batches, model):
    ends = next(batches)
    tokens, longest = torch.zeros(1, int(ends[-1]), dtype=torch.int64), int(ends.diff().max())
    tokens, labels, mask, ends = (
        x.pin_memory().cuda(non_blocking=True) for x in (tokens, tokens, tokens.float(), ends)
    )
    packed = PackedSeqParams("thd", ends, ends, max_seqlen_q=longest, max_seqlen_kv=longest)
    return model(tokens, None, None, labels=labels, packed_seq_params=packed), partial(_loss, mask)


def _loss(mask, losses):
    return (losses.view(-1) * mask.view(-1)).sum(), mask.sum().int(), {}
