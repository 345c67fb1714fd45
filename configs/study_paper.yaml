# The main table of arXiv 2504.11343: its seven algorithms on Qwen2.5-Math-7B, on one node of 8 H100s.
#   python examples/paper/main_table.py   # prepares data.train, then runs this study
#   megarl study study_paper --report   # write the report again
study:
  dir: runs/study_paper
  seeds: [0]
  recipes: [raft, raft_pp, iterative_dpo, reinforce, grpo, ppo, reinforce_rej]
  published: qwen2_5_math_7b
  overrides:
    ppo: {learner: {tensor_model_parallel_size: 4, offload: optimizer}} # makes room for the critic
setting: minimal_rl # the paper's scripts; of the model's 4096 positions, 3072 are for the response
run:
  steps: 280 # where the authors' curves for Qwen end
  evaluate_every: 40
  checkpoint_every: 20
  keep_checkpoints: 1
  track_kl: true
model:
  path: Qwen/Qwen2.5-Math-7B
  precision: bf16
data:
  train: data/numina_paper.jsonl
  eval: [math500, minerva, olympiadbench]
learner:
  world_size: 8
  tensor_model_parallel_size: 2
  micro_batch_tokens: 8192
rollout:
  engines: 8
  gpu_memory_utilization: 0.4
