# The regime study on examples/chains, as planned in plan.md. train.py runs its scales, the hardest first, and gives the
# others the learning rates that it chose.
study:
  dir: runs/regime/chains_50
  results: examples/regime/results/chains_50
  seeds: [200, 201, 202, 203, 204]
  recipes: [reinforce, reinforce_drop_all_wrong, grpo, reinforce_rej, raft_pp]
  search: {lrs: [1.25e-4, 2.5e-4, 5.0e-4, 1.0e-3], eval: data/chains/validation.jsonl, seed: 1200}
  overrides: # as in the authors' code, so that every recipe's KL and entropy are those of all training samples
    reinforce_drop_all_wrong: {recipe.dropped: zero}
    reinforce_rej: {recipe.dropped: zero}
    raft_pp: {recipe.dropped: zero}
  scales:
    chains_25:
      dir: runs/regime/chains_25
      results: examples/regime/results/chains_25
      recipes: [reinforce, reinforce_drop_all_wrong]
      search: null
      set: {data.train: data/chains/train_hard_25.jsonl, run.track_kl: false}
    chains_0:
      dir: runs/regime/chains_0
      results: examples/regime/results/chains_0
      recipes: [reinforce, reinforce_drop_all_wrong]
      search: null
      set: {data.train: data/chains/train_hard_0.jsonl, run.track_kl: false}
    token_mean: # not in the plan: the hardest level, to which train.py gives the loss aggregation of the authors' code
      dir: runs/regime/chains_token_mean
      results: examples/regime/results/chains_token_mean
      seeds: [200, 201, 202]
      recipes: [reinforce, reinforce_drop_all_wrong]
      search: null
      set: {run.track_kl: false}

run:
  steps: 48
  evaluate_every: 48
  checkpoint_every: 0
  export: false
  track_kl: true
model:
  path: examples/chains/base_model
  precision: fp32
data:
  train: data/chains/train_hard_50.jsonl
  eval: data/chains/regime.jsonl
  max_prompt_tokens: 12
schedule:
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
