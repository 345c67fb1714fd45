# The text model of Gemma 4 12B, on 8 GPUs of 80 GB. Exports keep its vision and audio weights.
#   megarl train gemma4_12b
run:
  dir: runs/gemma4_12b
  steps: 400
  evaluate_every: 50
model:
  path: google/gemma-4-12B-it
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
  tensor_model_parallel_size: 4
  offload: optimizer
rollout:
  engines: 4
  tensor_parallel_size: 2
  max_response_tokens: 8192
eval:
  max_response_tokens: 16384 # responses to AIME are longer than those in training
