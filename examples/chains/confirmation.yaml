# The confirmatory test of the paper's central claim, as planned in docs/results/paper.md: make study-confirmation
# Training is that of study.yaml, at the learning rate that its search chose for all four recipes.
study:
  dir: runs/study_confirmation
  results: examples/chains/confirmation
  seeds: [100, 101, 102, 103, 104, 105, 106, 107]
  recipes: [reinforce, reinforce_drop_all_wrong, reinforce_rej, grpo]

run: # without the KL, the report judges only the three planned comparisons
  steps: 48
  evaluate_every: 48
  checkpoint_every: 0
  export: false
model:
  path: examples/chains/base_model
  precision: fp32
data:
  train: data/chains/train.jsonl
  eval: data/chains/confirmation.jsonl
  max_prompt_tokens: 12
schedule:
  prompts_per_step: 256
  samples_per_prompt: 4
  minibatch_prompts: 64
optim:
  lr: 5.0e-4
learner:
  world_size: 1
rollout:
  engines: 1
  max_response_tokens: 16
  max_sequences: 1024
eval:
  samples_per_prompt: 4
