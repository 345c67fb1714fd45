# GRPO on pictures of circles, on two CPU cores. run.py writes the pictures and runs it.
run: {dir: runs/counting/run, steps: 14, evaluate_every: 0, checkpoint_every: 7, keep_checkpoints: 1}
model: {path: HuggingFaceTB/SmolVLM-256M-Instruct, precision: fp32}
data:
  train: runs/counting/train.jsonl
  eval: runs/counting/test.jsonl
  images: true
  image_processor: {do_image_splitting: false} # one tile, of 64 tokens
  chat_template: true
  max_prompt_tokens: 96
reward: {name: "examples.counting.pictures:reward", grade_truncated: true}
recipe: grpo
schedule: {prompts_per_step: 8, samples_per_prompt: 8}
optim: {lr: 1.0e-5}
learner: {world_size: 1}
rollout:
  engines: 1
  temperature: 1.5 # at 1, it hardly ever tries another count
  max_response_tokens: 4
  max_sequences: 64
  vllm: {block_size: 32} # so that a group's samples find most of their prompt in the prefix cache
eval: {temperature: 0, samples_per_prompt: 1}
