# SFT cold start on demonstrations: the initial policy of study.yaml.
run:
  dir: runs/word_problems_sft
  steps: 40
  checkpoint_every: 0
model:
  path: models/smollm2-135m-instruct
  precision: fp32
data:
  train: data/asdiv.jsonl
  chat_template: false # plain text, although the model is an instruct model
  prompt_template: "{problem}\nAnswer:"
  max_prompt_tokens: 160
schedule:
  prompts_per_step: 16
optim:
  lr: 3.0e-5
  lr_schedule: cosine
  warmup_steps: 5
learner:
  world_size: 2
rollout:
  max_response_tokens: 48
