# DeepSeek-V3, an MoE with 671B parameters and latent attention, on 32 nodes of 8 GPUs of 80 GB.
# Its published weights are in FP8; docs/scaling.md has the steps from there to a Slurm job.
run:
  dir: runs/deepseek_v3
  steps: 400
  checkpoint_every: 0
  checkpoint_minutes: 60
  keep_checkpoints: 1 # each takes 8.5 TiB
  evaluate_every: 50
model:
  path: deepseek-ai/DeepSeek-V3
  precision: bf16
data:
  train: open-r1/DAPO-Math-17k-Processed
  eval: [math500, aime24]
  chat_template: true
  prompt_template: "{problem}\n\nPut your final answer within \\boxed{}."
  max_prompt_tokens: 1024
recipe: gspo
schedule:
  prompts_per_step: 128
  samples_per_prompt: 8
  minibatch_prompts: 64
optim:
  lr: 1.0e-6
learner:
  world_size: 256
  tensor_model_parallel_size: 8
  pipeline_model_parallel_size: 32 # a stage on each node: experts' tokens and gradients don't cross the network
  expert_model_parallel_size: 8
  expert_tensor_parallel_size: 1
  recompute: full
  offload: all
  precision_aware_optimizer: true
  fp8_recipe: blockwise # model.precision=fp8 turns it on
rollout:
  engines: 8
  tensor_parallel_size: 32
  decode_context_parallel_size: auto # 8: each GPU of a node caches an eighth of the tokens
  nodes_per_engine: 4
  max_response_tokens: 16384
