# A terminal agent: Qwen3.5-4B on your tasks in Docker, asynchronously, on 8 GPUs of 80 GB. The settings
# follow hamishivi/tmax at 1cce58a2, training/open-instruct/scripts/tmax/RL/qwen35_4b.sh. It first needs, in a checkout
# (elsewhere, megarl doctor prints the lock's path):
#   python3.14 -m venv vf && vf/bin/pip install -r megarl/locks/verifiers.lock
#   megarl train qwen3_5_4b_terminal environment.verifiers.env.taskset.dataset=./my_tasks
# It is evaluated on Terminal-Bench 2.0, so don't train on that benchmark's tasks.
run:
  dir: runs/qwen3_5_4b_terminal
  steps: 100
  evaluate_every: 20
model:
  path: Qwen/Qwen3.5-4B
  precision: bf16
environment:
  python: vf/bin/python
  reasoning_parser: qwen3
  verifiers:
    taskset: harbor
    env:
      taskset: {dataset: ./tasks} # a folder of at least 8 tasks in Harbor's format, or a data set of its hub
      agent:
        runtime: {type: docker}
        harness: {id: bash, edit: false, tool_timeout: 600} # seconds for one command
        max_turns: 64
        timeout: {rollout: 1800}
data:
  train: verifiers
  eval: verifiers(dataset='terminal-bench@2.0')
  chat_template: true
  max_prompt_tokens: 4096 # with the harness's system prompt and tool
recipe:
  name: dppo
  clip_low: 0.1
  clip_high: 0.1
  aggregation: token_mean
schedule:
  prompts_per_step: 8
  samples_per_prompt: 32
  max_staleness: 1
optim:
  lr: 1.0e-6
learner:
  world_size: 8
  tensor_model_parallel_size: 4
  recompute: selective
  fp8_recipe: blockwise # model.precision=fp8 turns it on
rollout:
  engines: 8
  weight_update: carry_over
  max_response_tokens: 65536 # of a whole episode, with its commands' output
eval:
  samples_per_prompt: 4
