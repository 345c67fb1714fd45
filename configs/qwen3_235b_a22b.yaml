# Qwen3-235B-A22B, an MoE with 128 experts, on 16 nodes of 8 GPUs of 80 GB.
#   sbatch --nodes=16 --gpus-per-node=8 launch/slurm.sbatch train qwen3_235b_a22b
run:
  dir: runs/qwen3_235b_a22b
  steps: 400
  checkpoint_every: 0
  evaluate_every: 50
model:
  path: Qwen/Qwen3-235B-A22B
  precision: bf16
data:
  train: open-r1/DAPO-Math-17k-Processed
  eval: [math500, aime24]
  chat_template: true
  chat_template_kwargs: {enable_thinking: false} # thinking needs a higher rollout.max_response_tokens
  prompt_template: "{problem}\n\nPut your final answer within \\boxed{}."
  max_prompt_tokens: 1024
recipe: gspo
schedule:
  prompts_per_step: 256
  samples_per_prompt: 8
  minibatch_prompts: 128
optim:
  lr: 1.0e-6
learner:
  world_size: 128
  tensor_model_parallel_size: 2
  pipeline_model_parallel_size: 8
  virtual_pipeline_model_parallel_size: 2
  expert_model_parallel_size: 8
  expert_tensor_parallel_size: 1
  recompute: full
  offload: all
  fp8_recipe: blockwise # model.precision=fp8 turns it on; for its weight copies, add learner.pipeline_model_parallel_size=16
rollout:
  engines: 8
  tensor_parallel_size: 16 # at 8, the weights leave no room for a sync, and hardly any for the KV cache
  decode_context_parallel_size: auto # 4: the GPUs that share a key-value head each cache a quarter of its tokens
  nodes_per_engine: 2
  max_response_tokens: 8192
eval:
  max_response_tokens: 16384 # responses to AIME are longer than those in training
