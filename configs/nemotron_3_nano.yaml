# Nemotron 3 Nano 30B-A3B, Mamba-2 with 128 experts, on 32 GPUs of 80 GB.
#   megarl train nemotron_3_nano
run:
  dir: runs/nemotron_3_nano
  steps: 400
  checkpoint_every: 0
  evaluate_every: 50
model:
  path: nvidia/NVIDIA-Nemotron-3-Nano-30B-A3B-BF16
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
  prompts_per_step: 256
  samples_per_prompt: 8
  minibatch_prompts: 64
optim:
  lr: 1.0e-6
learner:
  world_size: 32
  tensor_model_parallel_size: 2
  expert_model_parallel_size: 8
  expert_tensor_parallel_size: 1
  recompute: selective
  offload: optimizer
  fp8_recipe: blockwise # model.precision=fp8 turns it on; for its weight copies, add learner.recompute=full
rollout:
  engines: 4
  tensor_parallel_size: 8
  max_response_tokens: 8192
eval:
  max_response_tokens: 16384 # responses to AIME are longer than those in training
