# The text model of Qwen3.5-4B with long responses, on 8 GPUs of 80 GB. Exports keep the vision tower and the MTP head.
#   megarl train qwen3_5_4b
run:
  dir: runs/qwen3_5_4b
  steps: 400
  evaluate_every: 50
model:
  path: Qwen/Qwen3.5-4B
  precision: bf16
data:
  train: open-r1/DAPO-Math-17k-Processed
  eval: [math500, aime24]
  chat_template: true
  chat_template_kwargs: {enable_thinking: false} # thinking needs a higher rollout.max_response_tokens
  prompt_template: "{problem}\n\nPut your final answer within \\boxed{}."
  max_prompt_tokens: 1024
recipe: dapo
schedule:
  prompts_per_step: 256
  samples_per_prompt: 8
  minibatch_prompts: 64
optim:
  lr: 1.0e-6
learner:
  world_size: 8
  tensor_model_parallel_size: 2
  offload: optimizer
  fp8_recipe: blockwise # model.precision=fp8 turns it on
rollout:
  engines: 8
  max_response_tokens: 16384
