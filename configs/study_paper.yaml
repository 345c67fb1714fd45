# The main table of arXiv 2504.11343: its seven algorithms on Qwen2.5-Math-7B, on one node of 8 H100s.
#   megarl study study_paper   # download, train, report; resumable
#   megarl study study_paper --prepare   # only download, for compute nodes without internet
#   megarl study study_paper --report   # write the report again
# megarl/study/differences.md lists how it differs from the authors' scripts.
study:
  dir: runs/study_paper
  seeds: [0]
  recipes: [raft, raft_pp, iterative_dpo, reinforce, grpo, ppo, reinforce_rej]
  published: qwen2_5_math_7b
  drop_optimizer: true # a finished run keeps only its export
  overrides:
    iterative_dpo: {optim: {weight_decay: 0.0}} # as in RLHFlow/Online-DPO-R1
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
  train: numina # as the authors read it: with duplicates, and not decontaminated
  eval: [math500, minerva, olympiadbench]
reward:
  name: verl_math_verify # the authors' grader
  cpu_seconds: 5.0 # math-verify's own timeout
learner:
  world_size: 8
  tensor_model_parallel_size: 2
rollout:
  engines: 8
