# Train the built-in task's base model on demonstrations in mixed styles: one rank, one CPU core, under three minutes.
run:
  job: sft
  dir: runs/base_model
  steps: 1000
  checkpoint_every: 0
model:
  path: runs/base_model/init
  precision: fp32
data:
  train: runs/base_model/demonstrations.jsonl
  prompt_key: prompt
  answer_key: response
  max_prompt_tokens: 12
schedule:
  prompts_per_step: 128
optim:
  lr: 4.0e-3
  lr_schedule: cosine
  warmup_steps: 50
  min_lr_ratio: 0.1
  beta2: 0.95
  weight_decay: 0.01
rollout:
  max_response_tokens: 24
