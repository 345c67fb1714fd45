# The settings that all arms of plan.md share. run.py writes the problems, and sets each arm's recipe.
run:
  dir: runs/self_distillation
  steps: 10
  evaluate_every: 0
  checkpoint_every: 5
  keep_checkpoints: 1
model:
  path: HuggingFaceTB/SmolLM2-135M-Instruct
  precision: fp32
data:
  train: data/self_distillation/train.jsonl
  chat_template: false # plain text, although the model is an instruct model
  prompt_template: "Question: {problem}\nEquation:"
  max_prompt_tokens: 128
recipe: grpo
reward:
  name: examples.stories.problems:reward
schedule:
  prompts_per_step: 8
  samples_per_prompt: 4
optim:
  lr: 5.0e-4
learner:
  world_size: 1
  micro_batch_tokens: 1024
  lora: {rank: 32, alpha: 32}
rollout:
  temperature: 0.7
  stop: ["\n"]
  max_response_tokens: 20
  max_sequences: 128
  vllm: {block_size: 32} # so that a group shares most of its short prompt in the prefix cache
eval: {temperature: 0, samples_per_prompt: 1}
