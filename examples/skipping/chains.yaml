# GRPO on examples/chains, as planned in plan.md. study.py sets the data, the steps, the seed and the skipping.
run: {checkpoint_every: 32, keep_checkpoints: 1, export_every: 8, export: false, accept: [no_updates]}
model: {path: examples/chains/base_model, precision: fp32}
data: {train: runs/skipping/half_unsolvable.jsonl, max_prompt_tokens: 12}
recipe: grpo
schedule: {prompts_per_step: 64, samples_per_prompt: 8, minibatch_prompts: 32}
optim: {lr: 2.5e-4}
learner: {world_size: 1}
rollout: {engines: 1, max_response_tokens: 16, max_sequences: 512}
