# Competitive programming with the sandboxed code reward: LoRA on Qwen3-4B-Instruct-2507, on 8 GPUs of 80 GB. It follows
# thinking-machines-lab/tinker-cookbook at 320e1c06, tinker_cookbook/recipes/code_rl, and needs bubblewrap.
#   megarl train qwen3_4b_code
run:
  dir: runs/qwen3_4b_code
  steps: 100
  evaluate_every: 20
model:
  path: Qwen/Qwen3-4B-Instruct-2507
  precision: bf16
data:
  train: agentica-org/DeepCoder-Preview-Dataset
  prompt_key: problem
  answer_key: null
  chat_template: true
  prompt_template: "{problem}\n\nSolve this in Python, and put the whole program in one ```python block."
  max_prompt_tokens: 2048
tasks: # the set's three training subsets, weighted by their sizes
  primeintellect: {weight: 163, data: {subset: primeintellect}}
  taco: {weight: 74, data: {subset: taco}}
  lcbv5: {weight: 6, data: {subset: lcbv5, eval: agentica-org/DeepCoder-Preview-Dataset}}
reward:
  name: code
  code: {seconds: 6}
recipe:
  name: dr_grpo
  clip: none
  old_policy: rollout
schedule:
  prompts_per_step: 128
  samples_per_prompt: 8
optim:
  lr: 4.0e-5
  beta2: 0.95
  weight_decay: 0
learner:
  world_size: 8
  tensor_model_parallel_size: 2
  fp8_recipe: blockwise # model.precision=fp8 turns it on
  lora: {rank: 32, alpha: 32}
rollout:
  engines: 2
  tensor_parallel_size: 4 # fewer copies of the weights, and a faster tail; change it together with engines
  max_response_tokens: 24576
