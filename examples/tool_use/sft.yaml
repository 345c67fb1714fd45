# The warm start, from random weights. run.py writes the model and the demonstrations.
run: {dir: runs/tool_use/sft, steps: 400, checkpoint_every: 0}
model: {path: runs/tool_use/random, precision: fp32}
data:
  train: runs/tool_use/demonstrations.jsonl
  prompt_key: messages
  answer_key: messages
  chat_template: true
  assistant_turns: all
  max_prompt_tokens: 48
schedule: {prompts_per_step: 64}
optim: {lr: 3.0e-3, lr_schedule: cosine, warmup_steps: 20, min_lr_ratio: 0.1, beta2: 0.95}
learner: {world_size: 1}
rollout: {max_response_tokens: 48}
