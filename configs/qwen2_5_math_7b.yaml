# Qwen2.5-Math-7B as arXiv 2504.11343 trained it, on 8 GPUs of 80 GB.
#   megarl train qwen2_5_math_7b
# The authors' grader is reward.name=verl_math_verify.
# For the other recipes of the paper add recipe=grpo and so on (`megarl recipes` lists them).
setting: minimal_rl # prompt, learning rate, 1024 prompts x 4 samples a step; the model has 1024 + 3072 positions
run:
  dir: runs/qwen2_5_math_7b
  steps: 280 # where the authors' curves end
  evaluate_every: 50
model:
  path: Qwen/Qwen2.5-Math-7B
  precision: bf16
data:
  train: numina
  eval: [math500, minerva, olympiadbench]
recipe: reinforce_rej
learner:
  world_size: 8
  tensor_model_parallel_size: 2
  offload: optimizer
  fp8_recipe: blockwise # model.precision=fp8 turns it on
rollout:
  engines: 8
