# The main table and the ablations of arXiv 2504.11343 on the task of task.py: docs/results/paper.md.
#   make study-chains                           # runs what study.results lacks, then writes the report
#   make study-chains ARGS=study.results=null   # runs everything again
study:
  dir: runs/study_chains
  results: examples/chains/runs
  seeds: [0, 1, 2, 3, 4]
  recipes:
    # the main table
    - raft
    - raft_pp
    - reinforce
    - reinforce_rej
    - grpo
    - ppo
    - iterative_dpo
    # the ablations
    - reinforce_drop_all_wrong
    - reinforce_drop_all_correct
    - reinforce_mean_zero
    - reinforce_rej_std
    - raft_pp_no_clip
    - raft_pp_clip_higher
  search: {lrs: [2.5e-4, 5.0e-4, 1.0e-3, 2.0e-3], eval: data/chains/validation.jsonl, steps: 16}
  overrides:
    ppo: {critic.lr: 1.0e-3} # not searched
    iterative_dpo: # the paper's schedule, on as many samples as the others
      optim.lr_schedule: cosine
      schedule.prompts_per_step: 128
      schedule.samples_per_prompt: 8
      schedule.minibatch_prompts: 32
      schedule.epochs: 2
  untestable:
    kl: >-
      Each prompt has one correct response, so any recipe that becomes accurate must move its probability to the same
      response. That sets most of the KL, and leaves recipes of similar accuracy little room to differ.
  scales:
    smoke: # minutes: shows that everything works, nothing more
      dir: runs/study_chains_smoke
      recipes: [raft_pp, reinforce_rej, grpo]
      seeds: [0, 1]
      search: null
      set: {run.steps: 4, run.evaluate_every: 1, schedule.prompts_per_step: 64, schedule.minibatch_prompts: 16, data.eval_limit: 64, optim.lr: 5.0e-4}

run:
  steps: 48
  evaluate_every: 12
  checkpoint_every: 0
  export: false
  track_kl: true
model:
  path: examples/chains/base_model
  precision: fp32
data:
  train: data/chains/train.jsonl
  eval: data/chains/test.jsonl
  max_prompt_tokens: 12
schedule: # four updates per rollout of four samples per prompt, as in the paper's scripts (1024 and 256 prompts)
  prompts_per_step: 256
  samples_per_prompt: 4
  minibatch_prompts: 64
learner:
  world_size: 1
rollout:
  engines: 1
  max_response_tokens: 16
  max_sequences: 1024
eval:
  samples_per_prompt: 4
