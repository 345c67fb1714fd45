"""The checks of kernels and gradients at a run's start find planted backward faults, and stop no healthy learner."""

import re

import pytest
from model_families import DISTINCT

pytestmark = pytest.mark.processes
PASSES = r"gradient check: \d+ groups of parameters pass"
OWN_LAYERS = f"alarm: Transformer Engine's packed attention fails .* gradient differs .*attention_backend=.*\n{PASSES}"
PLAIN_TORCH = f"fails its check on rank 0 .* gradient differs .*; using plain torch.*\n{PASSES}"
STOPS = "WrongGradient: the gradient check failed on "
LAYERS, SUMS = f"{STOPS}.*differs from the fp32 reference", f"{STOPS}.*reducing the gradient of"
# The function in self_checks.py that plants a fault, a case, and what the run then says.
NO_RECURRENT_TREES = f"alarm: on a prefix tree, a recurrent kernel .*share_prompts=false, which is slower\n{PASSES}"
FAULTS = [
    ("softmax_statistics_in_another_layout", "qwen2 1", OWN_LAYERS),
    ("softmax_statistics_in_another_layout", "qwen2 1 blockwise", "UserError: .*attention fails.*precision=bf16"),
    ("on_sm120_with_its_defect", "qwen2 1", PASSES),
    ("keys_gradient_halved_on_the_last_rank", "qwen3 2 pp=2 critic", OWN_LAYERS.replace("fails", "fails .* rank 1")),
    (
        "flash_masks_aligned_to_the_top_left",
        "qwen2 1 attention_backend=varlen share_prompts=auto",
        f"alarm: torch's tree FlashAttention fails .*attention_backend=masked.*\n{PASSES}",
    ),
    (
        "every_attention_kernel_wrong",
        "qwen2 1 share_prompts=auto",
        "UserError: torch's packed attention fails.*precision=fp32",
    ),
    ("recurrent_values_gradient_of_the_next_token", "qwen3_5_text 1", f"alarm: a recurrent kernel .*{PLAIN_TORCH}"),
    ("recurrent_values_gradient_of_the_next_token", "nemotron_h 1", f"alarm: a recurrent kernel .*{PLAIN_TORCH}"),
    ("final_states_get_no_gradient", "qwen3_5_text 1 share_prompts=auto", NO_RECURRENT_TREES),
    ("final_states_get_no_gradient", "nemotron_h 1 share_prompts=auto", NO_RECURRENT_TREES),
    ("loss_kernel_drops_the_entropy_term", "qwen2 1", f"alarm: the fused loss {PLAIN_TORCH}"),
    ("experts_get_each_others_gradients", "qwen3_moe 1 unfused", f"{STOPS}.*the fp32 gradient of layer 0"),
    ("fp8_weight_gradient_scaled_by_four", "qwen2 1 tensorwise", f"{LAYERS}.*model.precision=bf16"),
    ("fp8_weight_gradient_negated", "qwen2 1 blockwise", LAYERS),
    ("matrices_get_no_gradient", "qwen2 1", f"{STOPS}.*no gradient reaches decoder.layers.0"),
    ("final_norm_gets_no_gradient", "qwen2 1", f"{STOPS}.*no gradient reaches decoder.final_layernorm.weight"),
    ("weight_gradients_too_large_on_the_last_rank", "qwen2 2", f"{STOPS}.* on rank 1 "),
    ("norm_gradient_of_the_next_token", "qwen2 1", LAYERS),
    ("norm_gradient_of_the_next_token", "trained 1", LAYERS),
    ("norm_gradient_of_the_next_token", "trained 1 lora", LAYERS),
    ("norm_gradient_of_the_next_token", "trained 1 blockwise", LAYERS),
    ("fused_rope_turns_the_wrong_way", "qwen2 1", LAYERS),
    ("rope_turns_the_wrong_way", "qwen2 1", f"{STOPS}.*the fp32 gradient of layer 0"),
    ("fused_rope_has_other_angles", "qwen2 1", LAYERS),
    ("silus_derivative_lacks_a_term", "qwen2 1", LAYERS),
    ("silus_gradient_ends_at_token_512", "qwen2 1 micro_batch_tokens=4096", LAYERS),
    ("silus_derivative_lacks_a_term", "qwen2 1 attention_backend=varlen", LAYERS),
    ("compiled_rope_turns_the_wrong_way", "qwen2 1 attention_backend=varlen", LAYERS),
    ("fused_norm_drops_its_weights_gradient", "qwen2 1 attention_backend=varlen", LAYERS),
    ("accumulation_overwrites_the_gradient", "qwen2 1 attention_backend=varlen", STOPS),
    ("mlps_get_the_previous_micro_batchs_gradient", "qwen2 1", f"{STOPS}.*the gradient of two micro-batches"),
    ("recomputation_keeps_only_the_residuals_gradient", "trained 1 recompute=full", f"{STOPS}.*of two micro-batches"),
    ("embeddings_gradient_of_the_next_token", "llama 2 tp=2", f"{STOPS}.*the embedding's gradient differs"),
    ("experts_gradients_return_to_the_wrong_replica", "qwen3_moe 2 ep=2", STOPS),
    ("tp_sums_the_heads_gradient_twice", "qwen2 2 tp=2", STOPS),
    ("gradients_averaged_over_ranks", "qwen2 2 cp=2", SUMS),
    ("gradients_not_reduced_over_ranks", "qwen2 2", SUMS),
    ("gradients_not_reduced_over_ranks", "qwen2 2 cp=2", SUMS),
    ("tp_leaves_norms_gradients_unreduced", "qwen2 2 tp=2", SUMS),
    ("tied_embeddings_not_reduced", "qwen3 2 pp=2", SUMS),
    ("norms_not_marked_as_partial", "qwen2 2 tp=2", f"{STOPS}.*the ranks' gradients of decoder.final_layernorm"),
    ("pipeline_sends_the_next_tokens_gradient", "trained 2 pp=2", f"{STOPS}.*measured / predicted"),
]
HEALTHY = [
    "qwen2 2 tp=2 share_prompts=auto",
    *(f"{family} 1 share_prompts=auto" for family in DISTINCT),
    "qwen2 1 tensorwise",
    "qwen3 1 attention_backend=varlen share_prompts=auto micro_batch_tokens=4096",
    "on_fp8_grid 1 blockwise",
    "qwen3_moe 2 ep=2 blockwise",
    "qwen2 2 tp=2 lora recompute=full",
    "qwen3_moe 2 ep=2 expert_lora overlap",
    "qwen3_moe 1 expert_lora tensorwise",
    "qwen3 2 overlap gspo precision_aware_optimizer=true",
    "qwen3 2 cp=2",
    "llama 4 pp=2 overlap",
    "qwen3_moe 2 ep=2 tensorwise",
    "gpt_oss 2 tp=2",
    "gpt_oss 2 cp=2 share_prompts=true",
    "deep 3 pp=3 vpp=2",
    "qwen3_moe 2 tp=2 ep=2 etp=1 balance optimizer_cpu_offload=true",
    "qwen2 2 tp=2 sequence_parallel=false",
    "deepseek_v3 2 ep=2 deepep recompute=full replay_routes=true",
    "llama 2 lora lora.tokens=[3,5] overlap",
    "qwen3_moe 1 packing=false",
    "qwen3_5_text 1 packing=false",
]


def marked(cases):
    """Only the first is run on every commit."""
    return [pytest.param(case, marks=pytest.mark.full if i else (), id=str(case)[:80]) for i, case in enumerate(cases)]


@pytest.mark.parametrize("planted", marked(FAULTS))
def test_a_planted_backward_fault_is_avoided_or_stops_the_run(lane, planted):
    fault, case, expected = planted
    answer = lane(f"{case} self_check", fault)
    assert "failure" not in answer, answer["failure"]
    print(f"emulated {fault}, {case}: {answer['errors']['said']}")
    assert re.match(expected, answer["errors"]["said"]), answer


@pytest.mark.parametrize("case", marked(HEALTHY))
def test_a_healthy_learner_passes_and_is_left_as_it_was(lane, case):
    answer = lane(f"{case} self_check")
    assert "failure" not in answer, answer["failure"]
    said, (result,) = answer["errors"]["said"], answer["errors"]["results"]
    print(f"emulated {case}: {said}")
    assert re.search(PASSES, said) and not re.search("alarm|fails", said), said
    assert len(result["passed"]) > 2 * len(result["inconclusive"]), result
    assert result["closest"].keys() - {"embedding"} == {"layers", "sums"}, result
    assert all(size < limit / 2 for size, limit, _ in result["closest"].values()), result


@pytest.mark.full
@pytest.mark.parametrize("settings", ["micro_batch_tokens=4096", "attention_backend=varlen"])
def test_a_layer_that_amplifies_rounding_stops_no_run(lane, settings):
    answer = lane(f"large_biases 1 {settings} share_prompts=auto self_check")
    assert "failure" not in answer, answer["failure"]
    said, (result,) = answer["errors"]["said"], answer["errors"]["results"]
    assert re.search(PASSES, said) and not re.search("alarm|fails", said), said
    assert all(size < limit / 2 for size, limit, _ in result["closest"].values()), result
