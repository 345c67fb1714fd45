# A small model on the three tasks beside this file, in Apptainer. See docs/tutorials/terminal_agent.md.
run:
  dir: runs/terminal
  steps: 1
model:
  path: models/qwen3-0.6b
environment:
  python: vf/bin/python
  verifiers:
    taskset: harbor
    allow_host_network: true # the model's commands can reach this machine's ports
    env:
      taskset: {dataset: ./examples/terminal/tasks}
      agent:
        runtime: {type: apptainer}
        harness: {id: bash, tool_timeout: 60} # seconds for one command
        max_turns: 6
        timeout: {rollout: 600}
data:
  train: verifiers
  chat_template: true
  chat_template_kwargs: {enable_thinking: false}
  max_prompt_tokens: 2048
recipe: grpo
schedule:
  prompts_per_step: 3
  samples_per_prompt: 2
rollout:
  max_response_tokens: 1024
