# The regime study on a pretrained model, as planned in plan.md. Training is that of examples/stories/rl.yaml, with the
# paper's four samples per prompt.
study:
  dir: runs/regime/stories
  results: examples/regime/results/stories
  seeds: [200, 201, 202]
  recipes: [reinforce, reinforce_drop_all_wrong, grpo]
  search: {lrs: [1.5e-4, 5.0e-4], eval: data/stories/validation.jsonl, seed: 1200}
  scales:
    token_mean: # not in the plan: Reinforce's collapsed trial, to which train.py gives the authors' loss aggregation
      dir: runs/regime/stories_token_mean
      results: examples/regime/results/stories_token_mean
      seeds: [1200]
      recipes: [reinforce]
      search: null
      set: {optim.lr: 5.0e-4, run.evaluate_every: 0, data.eval: data/stories/validation.jsonl}
    token_mean_seeds: # planned in plan_token_mean.md; train.py sets the aggregation
      dir: runs/regime/stories_token_mean_seeds
      results: examples/regime/results/stories_token_mean_seeds
      seeds: [300, 301, 302] # the plan's fourth, 303, has not been run
      recipes: [reinforce, reinforce_drop_all_wrong]
      search: null
      set: {optim.lr: 5.0e-4}

run:
  steps: 32
  evaluate_every: 32
  checkpoint_every: 4
  keep_checkpoints: 1
  export: false
model:
  path: HuggingFaceTB/SmolLM2-135M-Instruct
  precision: fp32
data:
  train: data/stories/train_hard_50.jsonl
  eval: data/stories/test.jsonl
  chat_template: false # plain text, although the model is an instruct model
  prompt_template: "Question: {problem}\nEquation:"
  max_prompt_tokens: 60
reward:
  name: examples.stories.problems:reward
schedule:
  prompts_per_step: 32
  samples_per_prompt: 4
learner:
  world_size: 1
  micro_batch_tokens: 1024
  lora: {rank: 32, alpha: 32}
rollout:
  temperature: 0.7
  stop: ["\n"]
  max_response_tokens: 20
  max_sequences: 128
  vllm: {block_size: 32}
eval: {temperature: 0, samples_per_prompt: 1}
