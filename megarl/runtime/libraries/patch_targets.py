"""What megarl patches, overrides or reads in other libraries beyond their public interfaces, and what it relies on.

Each key is a qualified name in its module. The code that names the key says why it is needed.
"""

from __future__ import annotations

from functools import partial
from typing import NamedTuple


class Target(NamedTuple):
    library: str  # a key of versions.LIBRARIES
    module: str  # within its package
    # Of a function, by name. * and ** stand for all variadic ones, and ? marks those that only some releases have.
    parameters: str | None = None
    # (function or class, code that it must contain), to show that a patch is still reached. As `ast.unparse` writes it,
    # with OR between the code of different releases. An empty name stands for the whole module, as it is written.
    uses: tuple[tuple[str, str], ...] = ()
    # Checked before any rank starts. The others are checked where they are used, and stop only runs that need them.
    always: bool = False
    # (function, expression, attributes): all that the library may read of an object that megarl puts in that place.
    reads: tuple[tuple[str, str, str], ...] = ()
    absent_in: str = ""  # a specifier of the releases that needn't have it


megatron, vllm = partial(Target, "megatron-core"), partial(Target, "vllm")
transformer_engine, transformers = partial(Target, "transformer-engine"), partial(Target, "transformers")
verifiers = partial(Target, "verifiers")


def torch(module: str, *codes: str, always: bool = True) -> Target:
    """Return a target that is checked in a module's text: torch's files are too long to parse at every start."""
    return Target("torch", module, uses=tuple(("", code) for code in codes), always=always)


_STAGED = "models.qwen4_exp.nvidia.host_staged_embedding"
TARGETS = {
    # Megatron: every run.
    "_grad_accum_fusion_available": megatron(
        "tensor_parallel.layers",
        uses=(
            ("ColumnParallelLinear.__init__", "not _grad_accum_fusion_available"),
            (
                "LinearWithGradAccumulationAndAsyncCommunication.backward",
                "fused_weight_gradient_mlp_cuda.wgrad_gemm_accum_fp32(total_input, grad_output, weight.main_grad)",
            ),
        ),
        always=True,
    ),
    "l2_norm_impl": megatron(
        "optimizer.clip_grads",
        uses=(("get_grad_norm_fp32", "l2_norm_impl, dummy_overflow_buf, [grads_for_norm], False"),),
        always=True,
    ),
    "output_layer.forward": megatron(
        "models.gpt.gpt_model",
        uses=(("GPTModel._postprocess", "logits, _ = self.output_layer(hidden_states,"),),
        reads=(("GPTModel._postprocess", "self.output_layer", "gather_output sequence_parallel"),),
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
    "DistributedOptimizer.get_parameter_state_dp_reshardable": megatron(
        "optimizer.distrib_optimizer",
        "self",
        (("DistributedOptimizer.sharded_param_state_dp_reshardable", "self.get_parameter_state_dp_reshardable()"),),
        always=True,
    ),
    "DistributedOptimizer._get_main_param_and_optimizer_states": megatron(
        "optimizer.distrib_optimizer",
        "self, model_param",
        (("DistributedOptimizer.get_parameter_state_dp_reshardable", "self._get_main_param_and_optimizer_states("),),
        always=True,
    ),
    "DistributedOptimizer.sharded_param_state_fully_reshardable": megatron(
        "optimizer.distrib_optimizer",
        "self, model_sharded_state_dict, is_loading, metadata",
        (("DistributedOptimizer.sharded_state_dict", "self.sharded_param_state_fully_reshardable("),),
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
    "Float8BlockScaling.__post_init__": transformer_engine(
        "common.recipe",
        "self",
        (
            ("Float8BlockScaling", "use_f32_scales: bool"),
            ("Float8BlockScaling", "fp8_quant_fwd_inp = QParams(power_2_scale=not"),
            ("Float8BlockScaling", "fp8_quant_fwd_weight = QParams(power_2_scale=not"),
            ("Float8BlockScaling", "fp8_quant_bwd_grad = QParams(power_2_scale=not"),
            ("pytorch.quantization:Float8BlockScalingRecipeState", "force_pow_2_scales=qparams.power_2_scale"),
        ),
    ),
    # Prefix trees in Transformer Engine's attention.
    "TEDotProductAttention.forward": megatron(
        "extensions.transformer_engine",
        "self, query, key, value, attention_mask, attn_mask_type, attention_bias, packed_seq_params, num_splits, "
        "bf16_backward",
        (("TEDotProductAttention", "attn_mask_type=attn_mask_type.name"),),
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
            ("RouterGatingLinearFunction.forward", "te_general_gemm(weight, inp, router_dtype, layout='TN', bias="),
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
        "self, probs, scores_for_aux_loss, routing_map, with_padding_mask, packed_seq_params",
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
            ("MoEFlexTokenDispatcher", "self._comm_manager"),
            ("_DeepepManager", "self.token_probs"),
            ("transformer.moe.moe_layer:MoELayer", "token_dispatcher.combine_postprocess("),
        ),
    ),
    "TEGroupedMLP._apply_bias": megatron(
        "transformer.moe.experts",
        "self, intermediate_parallel, bias_parallel, tokens_per_expert, permuted_probs",
        (("TEGroupedMLP", "self._apply_bias(output, output_bias, tokens_per_expert, permuted_probs)"),),
    ),
    "MoELayer.forward": megatron(
        "transformer.moe.moe_layer",
        uses=(
            ("MoELayer.forward", "shared_experts_compute(layer_input)"),
            ("MoELayer.forward", "self.route(layer_input,"),
            ("MoELayer.forward", "self.preprocess(layer_input, probs,"),
            ("MoELayer.forward", "self.postprocess(output, shared_expert_output)"),
        ),
    ),
    "TransformerLayer.recompute_mlp": megatron("transformer.transformer_layer", uses=(("", "if self.recompute_mlp"),)),
    # Megatron: Gemma 4.
    "SelfAttention.get_query_key_value_tensors": megatron(
        "transformer.attention", uses=(("Attention", "self.get_query_key_value_tensors(hidden_states,"),)
    ),
    "TransformerBlock.forward": megatron(
        "transformer.transformer_block",
        uses=(
            ("TransformerBlock.forward", "hidden_states, context = layer(hidden_states"),
            ("models.gpt.gpt_model:GPTModel.forward", "extra_block_kwargs or {}"),
        ),
    ),
    # Megatron: Qwen4.
    "Attention._get_core_attention_extra_kwargs": megatron(
        "transformer.attention",
        uses=(
            ("Attention.forward_pre_attn_and_core_attn", "self._get_core_attention_extra_kwargs(hidden_states"),
            ("Attention._run_core_attention", "packed_seq_params=packed_seq_params, **extra_kwargs"),
        ),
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
    "QuantizedTensor": megatron("transformer.multi_latent_attention", uses=(("", "isinstance(t, QuantizedTensor)"),)),
    # Megatron: gated delta nets.
    "HAVE_FLA": megatron("ssm.gated_delta_net.common", uses=(("_GDNBase.__init__", "not HAVE_FLA"),)),
    "l2norm": megatron("ssm.gated_delta_net.common", uses=(("_GDNBase", "else l2norm"),)),
    "causal_conv1d": megatron("ssm.gated_delta_net.gdn", uses=(("GatedDeltaNet", "causal_conv1d(x=qkv,"),)),
    "chunk_gated_delta_rule": megatron(
        "ssm.gated_delta_net.gdn",
        uses=(
            ("GatedDeltaNet", "self.gated_delta_rule = chunk_gated_delta_rule"),
            (
                "GatedDeltaNet",
                "output_final_state=False, use_qk_l2norm_in_kernel=False, cu_seqlens=",
            ),
        ),
    ),
    "GatedDeltaNet.gated_delta_rule": megatron(
        "ssm.gated_delta_net.gdn",
        uses=(("GatedDeltaNet", "self.gated_delta_rule(**kernel_inputs"),),
    ),
    "_GDNBase._resolve_cu_seqlens": megatron(
        "ssm.gated_delta_net.common",
        "self, cu_seqlens_padded, cu_seqlens_actual, total_seq_len, name, cp_size",
        (("ssm.gated_delta_net.gdn:GatedDeltaNet", "self._resolve_cu_seqlens("),),
    ),
    "_GDNBase._apply_gated_norm": megatron(
        "ssm.gated_delta_net.common", "self, x, gate", (("_GDNBase", "self._apply_gated_norm("),)
    ),
    "_split_tensor_factory": megatron(  # always, as a run would first need it at a checkpoint
        "ssm.utils", "orig_sh_ten, split_sections, split_names, split_dim", always=True
    ),
    # vLLM: every run.
    "OutputProcessor.process_outputs": vllm(
        "v1.engine.output_processor",
        uses=(
            ("v1.engine.llm_engine:LLMEngine.step", "self.output_processor.process_outputs(outputs.outputs,"),
            (
                "v1.engine.logprobs:LogprobsProcessor.update_from_output",
                "if output.new_logprobs is not None OR if packed_logprobs is not None",
            ),
        ),
        always=True,
    ),
    "_topk_log_softmax_kernel": vllm(
        "v1.worker.gpu.sample.logprob",
        "output_ptr, logits_ptr, logits_stride, topk_ids_ptr, topk_ids_stride, topk, vocab_size, BLOCK_SIZE, "
        "TOPK_BLOCK_SIZE",
        (("compute_token_logprobs", "vocab_size, BLOCK_SIZE=1024"),),
    ),
    "_ranks_kernel": vllm("v1.worker.gpu.sample.logprob", uses=(("compute_topk_scores", "_ranks_kernel["),)),
    "Worker.sleep": vllm("v1.worker.gpu_worker", "self, level"),
    "Attention.process_weights_after_loading": vllm(
        "model_executor.layers.attention.attention", "self, act_dtype?", always=True
    ),
    "finalize_model_weights": vllm(
        "model_executor.model_loader.weight_utils", "model, target_device", always=True, absent_in="<0.34"
    ),
    "StructuredOutputRequest.masked_reasoning_end_ids": vllm(
        "v1.structured_output.__init__",
        uses=(("StructuredOutputManager", "if structured_req.masked_reasoning_end_ids is None"),),
        absent_in="<0.34",
    ),
    "StructuredOutputManager._create_grammar": vllm(
        "v1.structured_output.__init__",
        "self?, request, backend?",
        (("StructuredOutputManager.grammar_init", "submit(self._create_grammar, request"),),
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
    **{
        f"LoRAExpertsMixin.apply_{layer}_lora": vllm(
            "model_executor.layers.fused_moe.experts.lora_experts_mixin",
            uses=(
                (
                    "model_executor.layers.fused_moe.experts.triton_moe:TritonExperts",
                    f"apply_{layer}_lora(lora_context, y=",
                ),
            ),
            always=True,
        )
        for layer in ("w13", "w2")
    },
    "FusedMoEWithLoRA.quant_method": vllm(
        "lora.layers.fused_moe",
        uses=(
            ("FusedMoEWithLoRA.__init__", "_replace_quant_method(FusedMoEModularMethod("),
            ("FusedMoEWithLoRA.__init__", "routed_experts.quant_method"),
            ("FusedMoEWithLoRA.set_lora", "self.adapter_enabled[index] = 1"),
        ),
    ),
    "FusedMoEConfig.is_lora_enabled": vllm(
        "model_executor.layers.fused_moe.config",
        uses=(
            ("FusedMoEConfig", "is_lora_enabled: bool"),
            ("model_executor.layers.fused_moe.oracle.unquantized:select_unquantized_moe_backend", "is_lora_enabled"),
        ),
        always=True,
    ),
    # vLLM: CUDA graphs.
    "CudaGraphManager._init_candidates": vllm(
        "v1.worker.gpu.cudagraph_utils",
        "self",
        (
            ("CudaGraphManager.__init__", "self._init_candidates()"),
            ("CudaGraphManager._init_candidates", "descs.sort(key=lambda d: d.num_tokens, reverse=True)"),
            ("CudaGraphManager._init_candidates", "self._capture_descs[mode] = descs"),
            ("CudaGraphManager._init_candidates", "self._candidates.setdefault("),
            ("CudaGraphManager.dispatch", "key = (num_tokens, effective_loras) OR self._decode_descs.get("),
            ("CudaGraphManager.dispatch", "if _is_compatible(desc, num_reqs, num_tokens, uniform_token_count"),
        ),
    ),
    # vLLM: Qwen4.
    "Qwen4ExpPLEDiskOffloadEmbedding._gather_host_rows": vllm(
        "models.qwen4_exp.nvidia.ngram_embedding",
        "self, ids",
        ((f"{_STAGED}:Qwen4ExpPLEHostStagedEmbedding.stage_rows", "self._gather_host_rows(self._host_ids"),),
        absent_in="<0.36",
    ),
    "Qwen4ExpPLEHostStagedEmbedding._planes": vllm(
        _STAGED,
        uses=(("Qwen4ExpPLEHostStagedEmbedding.stage_rows", "for staging, host in self._planes.values()"),),
        absent_in="<0.36",
    ),
    "Qwen4ExpModelState.ngram_context_offsets": vllm(
        "models.qwen4_exp.nvidia.model_state",
        uses=(("Qwen4ExpModelState.__init__", "self.ngram_context_offsets = torch.arange(-self.ngram_context_len, 0"),),
        absent_in="<0.36",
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
    # vLLM: LoRA, MoE and Mamba on CPUs, images.
    "PackedQKVFuser.packed_modules_mapping": vllm(
        "model_executor.models.transformers.fusers.packed_qkv",
        uses=(
            ("PackedQKVFuser.update_attrs", "setattr(module, self.qkv_name, merged)"),
            ("model_executor.models.transformers.base:Base.recursive_replace", "fuser.packed_modules_mapping"),
        ),
        absent_in="<0.33",
    ),
    "LoRAModelManager._registered_adapters": vllm(
        "lora.model_manager", uses=(("LoRAModelManager.activate_adapter", "self._registered_adapters["),)
    ),
    "PunicaWrapperCPU.add_lora_linear": vllm(
        "lora.punica_wrapper.punica_cpu",
        "self, y, x, lora_a_stacked, lora_b_stacked, scale, output_slices, *, buffer, **",
        (("lora.layers.base_linear:BaseLinearLayerWithLoRA._apply_lora_to_output", "add_lora_linear("),),
    ),
    "VocabParallelEmbedding.cpu_linear": vllm(
        "model_executor.layers.utils", uses=(("cpu_unquantized_gemm", "layer.cpu_linear(x, weight, bias"),)
    ),
    "UnquantizedFusedMoEMethod.moe_kernel": vllm(
        "model_executor.layers.fused_moe.unquantized_fused_moe_method",
        uses=(("UnquantizedFusedMoEMethod._setup_kernel", "self.moe_kernel is not None"),),
    ),
    "CPUUnquantizedExperts._supports_grouped_gemm": vllm(
        "model_executor.layers.fused_moe.experts.cpu_moe",
        "cls, moe_config",
        tuple(("CPUUnquantizedExperts", f"def _supports_{name}(") for name in ("no_act_and_mul", "activation")),
    ),
    "FusedMoEConfig.__post_init__": vllm("model_executor.layers.fused_moe.config", "self"),
    "backend_to_kernel_cls": vllm(
        "model_executor.layers.fused_moe.oracle.unquantized",
        "backend",
        (("", "in backend_to_kernel_cls(backend) OR return backend_to_kernel_cls(backend)"),),
    ),
    "MambaMixer2.conv_weights": vllm(
        "model_executor.layers.mamba.mamba_mixer2",
        uses=(("MambaMixer2.__init__", "conv_weights = self.conv1d.weight.view("),),
    ),
    "UnquantizedLinearMethod.process_weights_after_loading": vllm("model_executor.layers.linear", "self, layer"),
    "strip_covered_mm_data": vllm(
        "v1.core.sched.output", uses=(("NewRequestData.from_request", "strip_covered_mm_data(request.mm_features,"),)
    ),
    "BaseMultiModalProcessor._get_mm_fields_config": vllm(
        "multimodal.processing.processor", "self, hf_inputs, hf_processor_mm_kwargs"
    ),
    # vLLM: engines on several nodes.
    "shm_broadcast.Context": vllm(
        "distributed.device_communicators.shm_broadcast",
        uses=(
            ("MessageQueue.__init__", "context = Context()"),
            ("MessageQueue.__init__", "self.remote_socket = context.socket(XPUB)"),
            ("MessageQueue.__init__", "self.remote_socket.bind(f'tcp://"),
            ("MessageQueue.create_from_handle", "context = Context()"),
            ("MessageQueue.create_from_handle", "self.remote_socket = context.socket(SUB)"),
        ),
    ),
    "MessageQueue.create_from_process_group": vllm(
        "distributed.device_communicators.shm_broadcast",
        uses=(
            ("MessageQueue.create_from_process_group", "dist.broadcast_object_list("),
            ("MessageQueue.create_from_process_group_single_reader", "dist.gather_object("),
        ),
    ),
    "GroupCoordinator.recv_object": vllm("distributed.parallel_state", "self, src"),
    # vLLM: parsers.
    "IncrementalLexer.feed": vllm(
        "parser.engine.incremental_lexer", "self, text, token_texts, token_count", absent_in=">=0.33"
    ),
    "ParserEngine._compute_arg_delta": vllm("parser.engine.parser_engine", "self, idx, raw_delta", absent_in=">=0.33"),
    # verifiers.
    "ApptainerRuntime.start": verifiers("v1.runtimes.apptainer", "self", (("", "self._instance = "),)),
    "ApptainerRuntime.cleanup": verifiers("v1.runtimes.apptainer", "self"),
    "ApptainerRuntime._exec": verifiers("v1.runtimes.apptainer", "self, env, *, stdin"),
    "apptainer.cli": verifiers(
        "v1.runtimes.apptainer", uses=(("ApptainerRuntime.start", "cli('apptainer', 'instance', 'start',"),)
    ),
    "DockerRuntime.start": verifiers("v1.runtimes.docker", "self"),
    "docker.cli": verifiers("v1.runtimes.docker", uses=(("DockerRuntime.start", "cli(self.engine, 'run',"),)),
    "Runtime.prepare_uv_script": verifiers("v1.runtimes.base", "self, script, env, *, activate"),
    "build_async_httpx": verifiers("v1.clients.eval", uses=(("", "build_async_httpx(config)"),)),
    "CHAT_PROGRAM_SOURCE": verifiers(
        "v1.harnesses.bash.harness",
        uses=(("", "CHAT_PROGRAM_SOURCE"), ("v1.harnesses.utils.core:run_bash", "timeout=3600")),
    ),
    "dataset_dir": verifiers("v1.tasksets.harbor.taskset", "config", (("HarborTaskset.load", "dataset_dir("),)),
    "resolve_env": verifiers(
        "v1.tasksets.harbor.taskset",
        "values",
        (
            ("HarborTask.runtime_env", "resolve_env(self.data.env)"),
            ("HarborTask", "resolve_env(self.data.verifier_env)"),
        ),
    ),
    "compose.cli": verifiers(
        "v1.tasksets.harbor.compose",
        uses=(
            ("compose_services", "cli(*argv, env=compose_env)"),
            ("compose_services", "compose_argv += ['-f', f'{root}/overlay.json']"),
            ("compose_services", "compose('up', '--detach', '--wait')"),
        ),
    ),
    "HarborTask.run_verifier": verifiers(
        "v1.tasksets.harbor.taskset",
        "self, runtime, trace",
        (("HarborTask", "runtime.run(['bash', '/tests/test.sh']"),),
    ),
    # torch: every run.
    "_FileSystemWriter.write_data": torch(
        "distributed.checkpoint.filesystem",
        "class _FileSystemWriter",
        'storage_data=_StoragePrefix(f"__{self.rank}_")',
        'file_name = f"{storage_plan.prefix}{file_count}{DEFAULT_SUFFIX}"',
        "def write_data",
        "planner.resolve_data",
    ),
    "_dynamo.maybe_mark_dynamic": torch("_dynamo.decorators", "def maybe_mark_dynamic("),
    "_world": torch("distributed.distributed_c10d", "_world = _World()", "def pg_map("),
    "_pickler": torch("distributed.distributed_c10d", "_pickler = pickle.Pickler", "_pickler(f).dump("),
    "_unpickler": torch("distributed.distributed_c10d", "_unpickler = pickle.Unpickler", "_unpickler(io.BytesIO("),
    "SubprocessHandler._popen": torch(
        "distributed.elastic.multiprocessing.subprocess_handler.subprocess_handler",
        "self._popen(args_str, env_vars)",
        "self._stdout =",
        "self._stderr =",
    ),
    "Module._forward_pre_hooks": torch("nn.modules.module", "self._forward_pre_hooks[handle.id] = hook"),
    "Module._modules": torch("nn.modules.module", "self._modules[name] = module"),
    "Module._parameters": torch("nn.modules.module", "self._parameters[name] = param"),
    "Module._non_persistent_buffers_set": torch("nn.modules.module", "self._non_persistent_buffers_set.add(name)"),
    "_python_dispatch.TorchDispatchMode": torch("utils._python_dispatch", "class TorchDispatchMode"),
    "_pytree.tree_leaves": torch("utils._pytree", "def tree_leaves("),
    "_device._device_constructors": torch("utils._device", "def _device_constructors("),
    "OpOverload._schema": torch("_ops", "self._schema = schema"),
    "UntypedStorage._cdata": torch("storage", "self._cdata"),
    "_C.DisableTorchFunctionSubclass": torch("_C", "def DisableTorchFunctionSubclass("),
    "aten._to_copy": torch("_decomp.decompositions", "aten._to_copy"),
    "_assert_async": torch("_C._VariableFunctions", "def _assert_async("),
    # torch: options.
    # Compiled, and without true stubs: `original` and `patch` find out whether they exist.
    **dict.fromkeys(
        ("ProcessGroupGloo._Options", "Options._timeout", "Options._devices", "_is_mkldnn_bf16_supported"),
        torch("_C", always=False),
    ),
    "_C._accelerator_setAllocatorSettings": torch("_C", "def _accelerator_setAllocatorSettings(", always=False),
    "_record_memory_history": torch("cuda.memory", "def _record_memory_history(", "def _dump_snapshot(", always=False),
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
