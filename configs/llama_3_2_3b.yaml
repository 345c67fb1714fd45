# Llama-3.2-3B-Instruct as arXiv 2504.11343 trained it, on 8 GPUs of 80 GB.
#   megarl prepare-data numina.jsonl --out numina_clean.jsonl --decontaminate math500=math500.jsonl
#   megarl train llama_3_2_3b model.path=DIR data.train=numina_clean.jsonl
# The authors trained on data.train=numina, with reward.name=verl_math_verify.
# For the other recipes of the paper add recipe=grpo and so on (`megarl recipes` lists them).
setting: minimal_rl # prompt, learning rate, 1024 prompts x 4 samples a step, lengths
run:
  dir: runs/llama_3_2_3b
  steps: 260 # where the authors' curves end
  evaluate_every: 50
model:
  path: models/llama-3.2-3b-instruct
  precision: bf16
data:
  train: numina.jsonl
  eval: [math500, minerva, olympiadbench]
recipe: reinforce_rej
learner:
  world_size: 8
  micro_batch_tokens: 8192
  fp8_recipe: blockwise # model.precision=fp8 turns it on
rollout:
  engines: 8
  gpu_memory_utilization: 0.5
