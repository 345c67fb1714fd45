"""What must be computed in float32 is. Its rounding to bf16 would pass every limit that bf16 layers need."""

import torch
from emulated_gpu.device import state

# The functions of megarl that may cast float32 to bf16, or write a GEMM's result in bf16, and what they round.
MAY_ROUND = {
    "megarl.learner.model:_build_chunk": "new weights",
    "megarl.learner.weights:load_hf_weights": "loaded weights",
    "megarl.learner.checkpoints.optimizer_checkpoint:_is_master_of": "a copy that is only compared",
    "megarl.learner.families.deepseek_v3:LatentAttention._up_projection": "activations",
    "megarl.learner.families.gemma4:Attention.get_query_key_value_tensors": "activations",
    "megarl.learner.families.nemotron_h:_gated_group_norm": "activations",
    "megarl.learner.families.gpt_oss:_with_biases": "activations",
    "megarl.learner.modules.delta_net:GatedNorm.forward": "activations",
    "megarl.learner.modules.delta_net:gated_rms_norm": "activations",
    "megarl.learner.modules.experts:GroupedExperts.forward": "activations",
    "megarl.learner.modules.experts:GroupedProduct.forward": "activations",
    "megarl.learner.modules.experts:GroupedProduct.backward": "a micro-batch's gradients",
    "megarl.learner.modules.layers:RMSNorm.forward": "activations",
    "megarl.learner.modules.layers:ReplicatedLinear.forward": "activations",
    "megarl.learner.modules.layers:RotaryAttention._attend": "activations",
    "megarl.learner.modules.ngram_embedding:NgramEmbedding.forward": "activations",
    "megarl.learner.modules.selected_keys:KeySelection.select": "the indexer's queries and keys, as in the engines",
    "megarl.learner.modules.selected_keys:KeySelection._block_keys": "likewise",
    "megarl.learner.modules.selected_keys:KeySelection._normed_and_rotated": "likewise",
    "megarl.learner.modules.streams:_gated_mean": "activations",
    "megarl.learner.modules.streams:_normed": "activations",
    "megarl.learner.modules.streams:with_output": "activations",
    "megarl.ops.sparse_attention:_SparseAttention.backward": "the keys' and values' gradients, once they are summed",
    "megarl.learner.modules.norms:_ShardedNorm.forward": "activations",
    "megarl.learner.modules.norms:_ShardedNorm.backward": "a micro-batch's gradients",
    "megarl.ops.rotary:Angles.of": "cosines and sines, as in the engines",
    "megarl.learner.checks.kernel_check:attention_errors": "the gradients of the kernel check",
    "megarl.learner.checks.kernel_check:_against_the_host": "the gradients of the kernel check",
    "megarl.learner.modules.expert_lora:ExpertAdapters.__init__": "new weights",
    "megarl.learner.modules.lora:Adapter.__init__": "new weights",
    "megarl.learner.modules.lora:Adapter.forward": "activations",
    "megarl.ops.rounding:round_stochastically": "merged weights",
    "megarl.ops.rounding:add_stochastically": "merged weights",
    "megarl.ops.linear:_LinearLogprob.backward": "the hidden states' gradient, once it is summed",
    "megarl.ops.mamba:_scan": "activations",
    "megarl.ops.recurrent_tree:_AlongPaths.backward": "a token's gradient, once it is summed over its paths",
    "megarl.ops.linear_loss:_Tile.backward": "the hidden states' gradient, once it is summed",
}


def check_float32(case, learner):
    rounding = {
        name.partition(".<locals>")[0] for name in state.roundings if name.startswith("megarl")
    } - MAY_ROUND.keys()
    assert not rounding, f"float32: {sorted(rounding)} round to bf16; if they should, add them to MAY_ROUND"
    assert torch.backends.cuda.matmul.fp32_precision in ("none", "ieee"), "float32: GEMMs are in TF32"
    for trainable in learner.trainables.values():
        exact = {"gradients": trainable.gradients}
        if not learner.config.learner.precision_aware_optimizer:
            exact["master weights and moments"] = trainable.optimizer_state
        for what, tensors in exact.items():
            assert all(tensor.dtype is torch.float32 for tensor in tensors), f"float32: {what} are not"
        for layer in trainable.module.layers:
            if router := getattr(layer.mlp, "router", None):
                logits = router.gating(router.weight.detach()[:, None])
                assert (logits.bfloat16() != logits).any(), "float32: a router's logits are rounded"
