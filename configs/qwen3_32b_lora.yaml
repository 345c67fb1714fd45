# LoRA for Qwen3-32B on 8 GPUs of 80 GB: full training would need four times as many.
#   megarl train qwen3_32b_lora
run:
  dir: runs/qwen3_32b_lora
  steps: 200
  evaluate_every: 50
model:
  path: Qwen/Qwen3-32B
  precision: bf16
data:
  train: open-r1/DAPO-Math-17k-Processed
  eval: [math500, aime24]
  chat_template: true
  chat_template_kwargs: {enable_thinking: false} # thinking needs a higher rollout.max_response_tokens
  prompt_template: "{problem}\n\nPut your final answer within \\boxed{}."
  max_prompt_tokens: 1024
recipe:
  name: reinforce_rej
  aggregation: token_mean # with rewards of -1, a mean over each sequence favours long wrong responses
schedule:
  prompts_per_step: 128
  samples_per_prompt: 8
optim:
  lr: 1.0e-5
learner:
  world_size: 8
  tensor_model_parallel_size: 4
  offload: all
  fp8_recipe: blockwise # model.precision=fp8 turns it on; for its weight copies, add learner.recompute=selective
  lora: {rank: 32, alpha: 32}
rollout:
  engines: 1
  tensor_parallel_size: 8
  max_response_tokens: 8192
eval:
  max_response_tokens: 16384 # responses to AIME are longer than those in training
