# Reinforce-Rej on the hardest level, with the regime study's settings. rescue.py adds the hook, and compares with SFT.
run:
  steps: 48
  evaluate_every: 48
  checkpoint_every: 8
  export: false
  accept: [no_updates]  # without the hook, few groups have a right response
model:
  path: examples/chains/base_model
  precision: fp32
data:
  train: data/chains/train_hard_50.jsonl
  eval: {usual: data/chains/test.jsonl, hard: data/chains/test_hard.jsonl}
  max_prompt_tokens: 12
recipe: reinforce_rej
schedule:
  prompts_per_step: 256
  samples_per_prompt: 4
  minibatch_prompts: 64
optim:
  lr: 2.5e-4
learner:
  world_size: 1
rollout:
  engines: 1
  max_response_tokens: 16
  max_sequences: 1024
eval:
  samples_per_prompt: 4
