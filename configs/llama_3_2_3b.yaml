# Llama-3.2-3B-Instruct as arXiv 2504.11343 trained it, on 8 GPUs of 80 GB.
#   megarl train llama_3_2_3b   # after accepting the model's licence on the hub, and `hf auth login`
# The authors' grader is reward.name=verl_math_verify. Their data isn't decontaminated; to change that:
#   megarl prepare-data numina --out numina_clean.jsonl --decontaminate math500 --ngram 13
#   megarl train llama_3_2_3b data.train=numina_clean.jsonl
# For the other recipes of the paper add recipe=grpo and so on (`megarl recipes` lists them).
setting: minimal_rl # prompt, learning rate, 1024 prompts x 4 samples a step, lengths
run:
  dir: runs/llama_3_2_3b
  steps: 260 # where the authors' curves end
  evaluate_every: 50
model:
  path: meta-llama/Llama-3.2-3B-Instruct
  precision: bf16
data:
  train: numina
  eval: [math500, minerva, olympiadbench]
recipe: reinforce_rej
learner:
  world_size: 8
  offload: optimizer
  fp8_recipe: blockwise # model.precision=fp8 turns it on
rollout:
  engines: 8
