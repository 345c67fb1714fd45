# Dr. GRPO on Qwen2.5-Math-1.5B, on 8 GPUs. It follows sail-sg/understand-r1-zero at dfca49dd,
# examples/qwen2.5-math-1.5b.sh with the Qwen-Math template.
#   megarl train dr_grpo_1_5b
run:
  dir: runs/dr_grpo_1_5b
  steps: 1860
  checkpoint_every: 0
  evaluate_every: 16
model:
  path: Qwen/Qwen2.5-Math-1.5B
  precision: bf16
data:
  train: lkevinzc/math-12k
  eval: [math500, minerva, olympiadbench, aime24]
  decontaminate: false # the authors' data, whole; any overlap is reported beside the score
  chat_template: true
  system_prompt: "Please reason step by step, and put your final answer within \\boxed{}."
  max_prompt_tokens: 1024
recipe: dr_grpo
schedule:
  prompts_per_step: 128
  samples_per_prompt: 8
  minibatch_prompts: 16
optim:
  lr: 1.0e-6
  beta2: 0.95
  weight_decay: 0
learner:
  world_size: 8
  recompute: full # so that the engines needn't sleep
rollout:
  engines: 8
  max_response_tokens: 3000
eval:
  samples_per_prompt: 1
  temperature: 0
