# Qwen3-VL-4B on problems with images, on 8 GPUs of 80 GB. The vision encoder is frozen.
#   megarl train qwen3_vl_4b
run:
  dir: runs/qwen3_vl_4b
  steps: 400
  evaluate_every: 50
model:
  path: Qwen/Qwen3-VL-4B-Instruct
  precision: bf16
data:
  train: hiyouga/geometry3k
  eval: hiyouga/geometry3k
  images: true
  image_processor: {size: {shortest_edge: 65536, longest_edge: 1048576}} # in pixels: 64 to 1,024 tokens an image
  chat_template: true
  prompt_template: "{problem}\n\nPut your final answer within \\boxed{}."
  max_prompt_tokens: 4096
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
rollout:
  engines: 4
  tensor_parallel_size: 2
  max_response_tokens: 4096
