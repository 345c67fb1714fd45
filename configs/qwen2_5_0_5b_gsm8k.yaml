# A first run on one GPU of 24 GB: GRPO with Qwen2.5-0.5B-Instruct on GSM8K.
#   megarl train qwen2_5_0_5b_gsm8k
run:
  dir: runs/qwen2_5_0_5b_gsm8k
  steps: 60
  checkpoint_minutes: 10
  evaluate_every: 10
model:
  path: Qwen/Qwen2.5-0.5B-Instruct
  precision: bf16
data:
  train: gsm8k
  eval: gsm8k
  chat_template: true
  prompt_template: "{problem}\n\nThink step by step, and put your final answer within \\boxed{}."
  max_prompt_tokens: 512
recipe: grpo
schedule:
  prompts_per_step: 64
  samples_per_prompt: 8
  minibatch_prompts: 32
optim:
  lr: 1.0e-6
learner:
  world_size: 1
rollout:
  engines: 1
  max_response_tokens: 512
eval:
  samples_per_prompt: 1
  temperature: 0
