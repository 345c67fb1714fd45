# LoRA on the attention and the experts of Qwen3-30B-A3B, on 8 GPUs of 80 GB.
#   megarl train qwen3_30b_a3b_lora
# The learning rate, rank and alpha are those of verl's examples/grpo_trainer/run_qwen3moe-30b_megatron_lora.sh.
run:
  dir: runs/qwen3_30b_a3b_lora
  steps: 200
  evaluate_every: 50
model:
  path: Qwen/Qwen3-30B-A3B
  precision: bf16
data:
  train: open-r1/DAPO-Math-17k-Processed
  eval: [math500, aime24]
  chat_template: true
  chat_template_kwargs: {enable_thinking: false} # thinking needs a higher rollout.max_response_tokens
  prompt_template: "{problem}\n\nPut your final answer within \\boxed{}."
  max_prompt_tokens: 1024
# GSPO's sequence-level ratio is less sensitive to expert routing that differs between engine and learner.
recipe: gspo
schedule:
  prompts_per_step: 128
  samples_per_prompt: 8
  minibatch_prompts: 64
optim:
  lr: 3.0e-6
learner:
  world_size: 8
  tensor_model_parallel_size: 2
  expert_model_parallel_size: 8
  expert_tensor_parallel_size: 1
  offload: all
  fp8_recipe: blockwise # model.precision=fp8 turns it on
  lora:
    rank: 32
    alpha: 64
    targets: [linear_qkv, linear_proj, experts]
    expert_rank: 8 # at 32, the experts' adapters alone would have 1.3B parameters
rollout:
  engines: 2
  tensor_parallel_size: 4 # one key-value head on each GPU; change it together with engines
  max_response_tokens: 8192
eval:
  max_response_tokens: 16384 # responses to AIME are longer than those in training
