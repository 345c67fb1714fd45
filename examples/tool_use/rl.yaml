# GRPO from the warm start. run.py runs it for each seed, with the tool and without.
run: {dir: runs/tool_use/tool_0, steps: 30, evaluate_every: 0, checkpoint_every: 0, export: false, accept: [no_updates]}
model: {path: runs/tool_use/sft/hf, precision: fp32}
data:
  train: runs/tool_use/train.jsonl
  eval: runs/tool_use/test.jsonl
  chat_template: true
  max_prompt_tokens: 24
environment: {tools: ["examples.tool_use.tools:add"]}
recipe: grpo
schedule: {prompts_per_step: 32, samples_per_prompt: 4}
optim: {lr: 2.0e-4}
learner: {world_size: 1}
rollout: {engines: 1, max_response_tokens: 48, max_sequences: 256}
eval: {temperature: 1, samples_per_prompt: 1}
