"""What megarl patches, overrides or reads in other libraries beyond their public interfaces, and what it relies on.

Each key is a qualified name in its module. The code that names the key says why it is needed.
"""

from __future__ import annotations

from functools import partial
from typing import NamedTuple


class Target(NamedTuple):
    library: str  # a key of versions.LIBRARIES
    module: str  # within its package
    parameters: str | None = None  # of a function, by name; * and ** stand for all variadic ones
    # (function or class, code that it must contain), to show that a patch is still reached. As `ast.unparse` writes it.
    uses: tuple[tuple[str, str], ...] = ()
    # Checked before any rank starts. The others are checked where they are used, and stop only runs that need them.
    always: bool = False


megatron, vllm = partial(Target, "megatron-core"), partial(Target, "vllm")
transformer_engine, transformers = partial(Target, "transformer-engine"), partial(Target, "transformers")

TARGETS = {
    # Megatron: every run.
    "_results_queue": megatron(
        "dist_checkpointing.strategies.filesystem_async",
        uses=(
            ("get_write_results_queue", "if _results_queue is None"),
            ("FileSystemWriterAsync.prepare_write_data", "get_write_results_queue()"),
        ),
        always=True,
    ),
    "FileSystemWriterAsync.write_buckets": megatron(
        "dist_checkpointing.strategies.filesystem_async",
        uses=(
            ("FileSystemWriterAsync.prepare_write_data", "file_name, (bytes_data, tensor_data))"),
            ("FileSystemWriterAsync.get_save_function_and_args", "get_rank(), self.write_buckets, self.results_queue]"),
            ("FileSystemWriterAsync.write_preloaded_data", "for write_item, tensor in tensor_data:"),
        ),
        always=True,
    ),
    "_grad_accum_fusion_available": megatron(
        "tensor_parallel.layers",
        uses=(("ColumnParallelLinear.__init__", "not _grad_accum_fusion_available"),),
        always=True,
    ),
    "DistributedDataParallel._make_backward_post_hook": megatron(
        "distributed.distributed_data_parallel",
        "self, param",
        (("DistributedDataParallel.__init__", "register_hook(self._make_backward_post_hook(param))"),),
        always=True,
    ),
    "output_layer.forward": megatron(
        "models.gpt.gpt_model",
        uses=(("GPTModel._postprocess", "logits, _ = self.output_layer(hidden_states,"),),
        always=True,
    ),
    "DistributedOptimizer.state_dict": megatron(
        "optimizer.distrib_optimizer",
        "self",
        (("DistributedOptimizer.sharded_state_dict", "self.state_dict()"),),
        always=True,
    ),
    "DistributedOptimizer.optimizer.state_dict": megatron(
        "optimizer.distrib_optimizer",
        uses=(("DistributedOptimizer.state_dict", "self.optimizer.state_dict()"),),
        always=True,
    ),
    "DistributedOptimizer.model_param_group_index_map": megatron(
        "optimizer.distrib_optimizer",
        uses=(("DistributedOptimizer", "group_index, group_order = self.model_param_group_index_map["),),
        always=True,
    ),
    "DistributedOptimizer.get_parameter_state_dp_reshardable": megatron(
        "optimizer.distrib_optimizer",
        "self",
        (("DistributedOptimizer.sharded_param_state_dp_reshardable", "self.get_parameter_state_dp_reshardable()"),),
        always=True,
    ),
    "DistributedOptimizer._get_main_param_and_optimizer_states": megatron(
        "optimizer.distrib_optimizer",
        "self, model_param",
        (
            ("DistributedOptimizer.get_parameter_state_dp_zero", "self._get_main_param_and_optimizer_states("),
            ("DistributedOptimizer.get_parameter_state_dp_reshardable", "self._get_main_param_and_optimizer_states("),
        ),
        always=True,
    ),
    "buffers.numel_unpadded": megatron(
        "optimizer.distrib_optimizer",
        uses=(
            ("DistributedOptimizer.get_parameter_state_dp_zero", "buffers[gbuf_idx].numel_unpadded"),
            ("DistributedOptimizer.get_parameter_state_dp_zero", "buckets[bucket_idx].numel_unpadded"),
        ),
        always=True,
    ),
    # Megatron: on CPUs.
    "_set_cuda_rng_state": megatron(
        "tensor_parallel.random",
        "new_state, device, graph_safe",
        (("CudaRNGStatesTracker.fork", "_set_cuda_rng_state("),),
    ),
    "dist_all_gather_func": megatron(
        "distributed.param_and_grad_buffer",
        uses=(("_ParamAndGradBucketGroup.start_param_sync", "dist_all_gather_func("),),
    ),
    "dist_reduce_scatter_func": megatron(
        "distributed.param_and_grad_buffer",
        uses=(("_ParamAndGradBucketGroup.start_grad_sync", "dist_reduce_scatter_func("),),
    ),
    # Megatron and Transformer Engine: options.
    "RotaryEmbedding.inv_freq": megatron(
        "models.common.embeddings.rotary_pos_embedding",
        uses=(("RotaryEmbedding.get_freqs_non_repeated", "self.inv_freq"),),
    ),
    "HybridDeviceOptimizer._sync_sub_optimizers_state_to_hdo": megatron(
        "optimizer.cpu_offloading.hybrid_optimizer", "self"
    ),
    "TransformerEngineBaseModule._fp8_workspaces": transformer_engine(
        "pytorch.module.base", uses=(("TransformerEngineBaseModule.__init__", "self._fp8_workspaces"),)
    ),
    # Prefix trees in Transformer Engine's attention.
    "TEDotProductAttention.forward": megatron(
        "extensions.transformer_engine",
        "self, query, key, value, attention_mask, attn_mask_type, attention_bias, packed_seq_params, num_splits",
        (("TEDotProductAttention.forward", "attn_mask_type=attn_mask_type.name"),),
    ),
    **{
        f"DotProductAttention.{name}": transformer_engine(
            "pytorch.attention.dot_product_attention.dot_product_attention",
            uses=(("DotProductAttention.forward", code),),
        )
        for name, code in {
            "cp_group": "cp_group=self.cp_group",
            "num_gqa_groups_per_partition": "num_gqa_groups == self.num_gqa_groups_per_partition",
            "hidden_size_per_attention_head_v": "head_dim_v == self.hidden_size_per_attention_head_v",
        }.items()
    },
    # Megatron: MoE.
    "te_general_gemm": megatron(
        "transformer.moe.moe_utils",
        uses=(
            ("RouterGatingLinearFunction.forward", "te_general_gemm is not None"),
            (
                "RouterGatingLinearFunction.forward",
                "te_general_gemm(weight, inp, router_dtype, layout='TN', bias=bias)",
            ),
            ("RouterGatingLinearFunction.backward", "grad_output, ctx.router_dtype, layout='NN', grad=True)"),
            ("RouterGatingLinearFunction.backward", "grad_output, ctx.router_dtype, layout='NT', grad=True)"),
        ),
    ),
    "TopKRouter.router_replay": megatron(
        "transformer.moe.router",
        uses=(
            ("TopKRouter.routing", "router_replay=self.router_replay"),
            (
                "transformer.moe.moe_utils:topk_routing_with_score_function",
                "router_replay.get_replay_topk(scores, topk, num_groups, group_topk,",
            ),
        ),
    ),
    "TopKRouter._apply_aux_loss": megatron(
        "transformer.moe.router",
        "self, probs, scores_for_aux_loss, routing_map, with_padding_mask",
        (("TopKRouter.routing", "self._apply_aux_loss("),),
    ),
    "TopKRouter.enable_expert_bias": megatron(
        "transformer.moe.router",
        uses=(
            ("TopKRouter", "if self.enable_expert_bias and torch.is_grad_enabled()"),
            ("TopKRouter.routing", "expert_bias=self.expert_bias"),
        ),
    ),
    "MoETokenDispatcher.combine_postprocess": megatron(
        "transformer.moe.token_dispatcher",
        uses=(
            ("MoEAlltoAllTokenDispatcher", "self.probs"),
            ("MoEAlltoAllTokenDispatcher", "self.routing_map"),
            ("MoEAlltoAllTokenDispatcher", "self.reversed_local_input_permutation_mapping"),
            ("transformer.moe.moe_layer:MoELayer", "token_dispatcher.combine_postprocess("),
        ),
    ),
    "TEGroupedMLP._apply_bias": megatron(
        "transformer.moe.experts",
        "intermediate_parallel, bias_parallel, tokens_per_expert, permuted_probs",
        (("TEGroupedMLP.forward", "self._apply_bias("),),
    ),
    # Megatron: MLA.
    "MLASelfAttention._resolve_qk_norm_config": megatron(
        "transformer.multi_latent_attention",
        "self, submodules",
        (("MLASelfAttention.__init__", "self._resolve_qk_norm_config("),),
    ),
    "MLASelfAttention.get_query_key_value_tensors": megatron(
        "transformer.multi_latent_attention",
        "self, hidden_states, key_value_states, position_ids, packed_seq_params, inference_context, "
        "*, inference_params",
        (
            ("MultiLatentAttention.forward", "self.get_query_key_value_tensors("),
            ("MLASelfAttention.__init__", "self.linear_q_down_proj = "),
            ("MLASelfAttention.__init__", "self.linear_kv_down_proj = "),
        ),
    ),
    # Megatron: gated delta nets.
    "HAVE_FLA": megatron("ssm.gated_delta_net.common", uses=(("_GDNBase.__init__", "not HAVE_FLA"),)),
    "l2norm": megatron("ssm.gated_delta_net.common", uses=(("_GDNBase", "l2norm("),)),
    "causal_conv1d": megatron("ssm.gated_delta_net.gdn", uses=(("GatedDeltaNet.forward", "causal_conv1d("),)),
    "chunk_gated_delta_rule": megatron(
        "ssm.gated_delta_net.gdn", uses=(("GatedDeltaNet", "self.gated_delta_rule = chunk_gated_delta_rule"),)
    ),
    "_GDNBase._resolve_cu_seqlens": megatron(
        "ssm.gated_delta_net.common",
        "self, cu_seqlens_padded, cu_seqlens_actual, total_seq_len, name, cp_size",
        (("ssm.gated_delta_net.gdn:GatedDeltaNet.forward", "self._resolve_cu_seqlens("),),
    ),
    "_GDNBase._apply_gated_norm": megatron(
        "ssm.gated_delta_net.common", "self, x, gate", (("_GDNBase", "self._apply_gated_norm("),)
    ),
    "_split_tensor_factory": megatron(  # always, as a run would first need it at a checkpoint
        "ssm.utils", "orig_sh_ten, split_sections, split_names, split_dim", always=True
    ),
    # vLLM: every run.
    "LogprobsProcessor._update_sample_logprobs": vllm(
        "v1.engine.logprobs",
        "self, logprobs_lists",
        (("LogprobsProcessor.update_from_output", "self._update_sample_logprobs(output.new_logprobs)"),),
        always=True,
    ),
    "StructuredOutputManager._create_grammar": vllm(
        "v1.structured_output.__init__",
        "self, request",
        (("StructuredOutputManager.grammar_init", "submit(self._create_grammar, request)"),),
    ),
    "StructuredOutputManager._get_reasoner": vllm(
        "v1.structured_output.__init__",
        "self, request",
        (("StructuredOutputManager._get_constraint_bounds", "reasoner = self._get_reasoner(request)"),),
    ),
    "XgrammarGrammar.fill_bitmask": vllm(
        "v1.structured_output.backend_xgrammar",
        "self, bitmask, idx",
        (
            ("XgrammarGrammar.accept_tokens", "self.num_processed_tokens += 1"),
            ("XgrammarGrammar.rollback", "self.num_processed_tokens -= num_tokens"),
        ),
    ),
    "AnthropicServingMessages._detect_merge_inline_system": vllm("entrypoints.anthropic.serving", "chat_template"),
    "_layerwise_process": vllm("model_executor.model_loader.reload.layerwise", "layer, info", always=True),
    "_get_original_loader": vllm("model_executor.model_loader.reload.layerwise", "tensor", always=True),
    "_place_kernel_tensors": vllm(
        "model_executor.model_loader.reload.layerwise",
        "layer, info",
        (
            ("_place_kernel_tensors", "info.kernel_tensors"),
            ("_place_kernel_tensors", "info.kernel_non_persistent_buffers"),
        ),
        always=True,
    ),
    "BaseLinearLayerWithLoRA._apply_lora_to_output": vllm(
        "lora.layers.base_linear",
        "self, x, output",
        (("BaseLinearLayerWithLoRA._apply_sync", "self._apply_lora_to_output("),),
        always=True,
    ),
    "FusedMoEConfig.is_lora_enabled": vllm(
        "model_executor.layers.fused_moe.config",
        uses=(
            ("FusedMoEConfig", "is_lora_enabled: bool"),
            ("model_executor.layers.fused_moe.oracle.unquantized:select_unquantized_moe_backend", "is_lora_enabled"),
        ),
        always=True,
    ),
    # vLLM: MLA.
    "should_skip_dcp_context_attention": vllm(
        "v1.attention.backends.flash_attn",
        uses=(("FlashAttentionMetadataBuilder.build", "should_skip_dcp_context_attention(context_kv_lens_cpu)"),),
    ),
    "RMSNorm.variance_epsilon": vllm(
        "model_executor.layers.layernorm",
        uses=(
            ("RMSNorm.forward_native", "self.variance_epsilon"),
            *(
                (f"model_executor.models.deepseek_v2:{layer}.__init__", f"self.{part} = ")
                for layer in ("DeepseekV2Attention", "DeepseekV2MLAAttention")
                for part in ("q_a_layernorm", "kv_a_layernorm", "rotary_emb")
            ),
            ("model_executor.models.glm4_moe_lite:Glm4MoeLiteAttention", "DeepseekV2Attention"),
            ("model_executor.models.glm4_moe_lite:Glm4MoeLiteMLAAttention", "DeepseekV2MLAAttention"),
        ),
    ),
    "CustomOp._forward_method": vllm("model_executor.custom_op", uses=(("CustomOp.forward", "self._forward_method("),)),
    # vLLM: LoRA, MoE on CPUs, images.
    "LoRAModelManager._registered_adapters": vllm(
        "lora.model_manager", uses=(("LoRAModelManager.activate_adapter", "self._registered_adapters["),)
    ),
    "PunicaWrapperCPU.add_lora_linear": vllm(
        "lora.punica_wrapper.punica_cpu",
        "self, y, x, lora_a_stacked, lora_b_stacked, scale, output_slices, *, buffer, **",
        (("lora.layers.base_linear:BaseLinearLayerWithLoRA._apply_lora_to_output", "add_lora_linear("),),
    ),
    "UnquantizedFusedMoEMethod.moe_kernel": vllm(
        "model_executor.layers.fused_moe.unquantized_fused_moe_method",
        uses=(("UnquantizedFusedMoEMethod._setup_kernel", "self.moe_kernel is not None"),),
    ),
    "strip_covered_mm_data": vllm(
        "v1.core.sched.output", uses=(("NewRequestData.from_request", "strip_covered_mm_data(request.mm_features,"),)
    ),
    "BaseMultiModalProcessor._get_mm_fields_config": vllm(
        "multimodal.processing.processor", "self, hf_inputs, hf_processor_mm_kwargs"
    ),
    # transformers.
    "Idefics3ImageProcessorPil.resize": transformers(
        "models.idefics3.image_processing_pil_idefics3",
        uses=(("Idefics3ImageProcessorPil.resize_for_vision_encoder", "return self.resize(image, size="),),
    ),
    "TikTokenConverter.load_tiktoken_bpe": transformers(
        "convert_slow_tokenizer",
        "tiktoken_url",
        (("TikTokenConverter.extract_vocab_merges_from_model", "self.load_tiktoken_bpe("),),
    ),
}
