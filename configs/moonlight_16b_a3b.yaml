# Moonlight-16B-A3B-Instruct, DeepSeek-V3's architecture with 64 experts, on 8 GPUs of 80 GB.
# Its tokenizer is remote code, which megarl converts instead of running it:
#   hf download moonshotai/Moonlight-16B-A3B-Instruct --local-dir models/moonlight-16b-a3b
#   megarl convert tokenizer models/moonlight-16b-a3b
#   megarl train moonlight_16b_a3b model.path=models/moonlight-16b-a3b
run:
  dir: runs/moonlight_16b_a3b
  steps: 400
  evaluate_every: 50
model:
  path: moonshotai/Moonlight-16B-A3B-Instruct
  precision: bf16
data:
  train: open-r1/DAPO-Math-17k-Processed
  eval: [math500, aime24]
  chat_template: true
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
  world_size: 8
  tensor_model_parallel_size: 2
  expert_model_parallel_size: 8
  expert_tensor_parallel_size: 1
  recompute: none # without tensor parallelism, use selective
  offload: optimizer
  fp8_recipe: blockwise # model.precision=fp8 turns it on
rollout:
  engines: 2
  tensor_parallel_size: 4
  decode_context_parallel_size: auto
  max_response_tokens: 3072 # the model has 8,192 positions
