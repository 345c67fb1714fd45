# Qwen3-4B with thinking, on 8 GPUs of 80 GB.
#   megarl train qwen3_4b
run:
  dir: runs/qwen3_4b
  steps: 400
  checkpoint_minutes: 60
  evaluate_every: 50
model:
  path: Qwen/Qwen3-4B
  precision: bf16
data:
  train: open-r1/DAPO-Math-17k-Processed
  eval: [math500, aime24]
  chat_template: true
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
  fp8_recipe: blockwise # model.precision=fp8 turns it on
rollout:
  engines: 2
  tensor_parallel_size: 4 # fewer copies of the weights, and a faster tail; change it together with engines
  max_response_tokens: 16384
eval:
  max_response_tokens: 32768 # its thinking on AIME24 averages 15,000 tokens
