# A small version of the paper's comparison: the recipes of its main table and ablations, from one base model.
#   make study                                               the cpu scale: 13 recipes x 3 seeds on two CPU cores
#   megarl study configs/study_minimal.yaml --scale smoke   # minutes: shows that everything works, nothing more
#   megarl study configs/study_minimal.yaml --report   # write the report again
study:
  dir: runs/study_minimal
  seeds: [0, 1, 2]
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
    - raft_pp_no_clip
    - raft_pp_clip_higher
    - reinforce_mean_zero
    - reinforce_drop_all_correct
    - reinforce_drop_all_wrong
    - reinforce_rej_std
  overrides: # the paper's ratios: learning rate x 10 for the critic, x 0.5 for DPO, whose pairs are out of 8 samples
    ppo: {critic.lr: 3.0e-3}
    iterative_dpo:
      optim.lr: 1.5e-4
      optim.lr_schedule: cosine
      schedule.prompts_per_step: 32 # as many samples as the others
      schedule.samples_per_prompt: 8
      schedule.minibatch_prompts: 16
      schedule.epochs: 2
  scale: cpu
  scales:
    cpu: {} # the settings below
    smoke:
      dir: runs/study_smoke
      recipes: [raft_pp, reinforce_rej, grpo]
      seeds: [0, 1]
      set:
        model.path: built-in
        run.steps: 4
        run.evaluate_every: 1
        schedule.prompts_per_step: 16
        schedule.minibatch_prompts: 8
        data.eval_limit: 32

run:
  steps: 200
  evaluate_every: 50
  checkpoint_every: 50
  keep_checkpoints: 1
  export: false
  track_kl: true
model:
  # `make study-base` builds it in a minute. All 4 samples are wrong for 53% of 2000 training prompts (held out: 73%).
  path: runs/study_base/run/hf
  precision: fp32
data:
  train: arithmetic
  eval: arithmetic
  eval_limit: 512
  max_prompt_tokens: 16
schedule:
  prompts_per_step: 64
  samples_per_prompt: 4
  minibatch_prompts: 32
optim:
  lr: 3.0e-4
learner:
  world_size: 1
rollout:
  engines: 1
  max_response_tokens: 24
  max_sequences: 256
eval:
  samples_per_prompt: 4
