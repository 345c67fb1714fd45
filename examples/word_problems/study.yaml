# Three recipes with two seeds each, from the model of sft.yaml. Steps: README.md.
study:
  dir: runs/word_problems
  seeds: [0, 1]
  recipes: [raft_pp, reinforce_rej, grpo]

run:
  steps: 20
  evaluate_every: 10
  checkpoint_every: 0
model:
  path: runs/word_problems_sft/hf
  precision: fp32
data:
  train: data/mixed.jsonl
  eval: {mawps: data/mawps.eval.jsonl, svamp: data/svamp.eval.jsonl}
  chat_template: false # plain text, although the model is an instruct model
  prompt_template: "{problem}\nAnswer:"
  max_prompt_tokens: 160
schedule:
  prompts_per_step: 8
  samples_per_prompt: 8
  minibatch_prompts: 4
optim:
  lr: 2.0e-4
learner:
  world_size: 2
  lora: {rank: 32, alpha: 32}
rollout:
  engines: 2
  max_response_tokens: 32
  max_sequences: 64
eval:
  samples_per_prompt: 2
