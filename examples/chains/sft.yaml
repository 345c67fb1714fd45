# How base_model/ was made: SFT on demonstrations, after which avg@4 is 0.22; the paper's Qwen starts at 0.24.
#   python examples/chains/task.py model runs/chains_base && megarl sft examples/chains/sft.yaml
run:
  dir: runs/chains_base/run
  steps: 700
  checkpoint_every: 0
model:
  path: runs/chains_base/random
  precision: fp32
data:
  train: runs/chains_base/demonstrations.jsonl
  max_prompt_tokens: 12
schedule:
  prompts_per_step: 64
optim:
  lr: 3.0e-3
  lr_schedule: cosine
  warmup_steps: 30
  min_lr_ratio: 0.1
  beta2: 0.95
  weight_decay: 0.01
rollout:
  max_response_tokens: 16
