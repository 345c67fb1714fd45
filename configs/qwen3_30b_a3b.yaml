# Qwen3-30B-A3B, an MoE with 128 experts, on 2 nodes of 8 GPUs of 80 GB.
#   sbatch --nodes=2 --gpus-per-node=8 launch/slurm.sbatch train qwen3_30b_a3b
# On 4 nodes add learner.world_size=32 rollout.engines=8.
run:
  dir: runs/qwen3_30b_a3b
  steps: 400
  checkpoint_every: 0
  evaluate_every: 50
model:
  path: Qwen/Qwen3-30B-A3B
  precision: bf16
data:
  train: open-r1/DAPO-Math-17k-Processed
  eval: [math500, aime24]
  chat_template: true
  chat_template_kwargs: {enable_thinking: false} # thinking needs a higher rollout.max_response_tokens
  prompt_template: "{problem}\n\nPut your final answer within \\boxed{}."
  max_prompt_tokens: 1024
# GSPO's sequence-level ratio is less sensitive to expert routing that differs between engine and learner.
recipe: gspo
schedule:
  prompts_per_step: 256
  samples_per_prompt: 8
  minibatch_prompts: 64
optim:
  lr: 1.0e-6
learner:
  world_size: 16
  pipeline_model_parallel_size: 2 # a stage on each node: experts' gradients don't cross the network
  expert_model_parallel_size: 8
  expert_tensor_parallel_size: 1
  recompute: full
  offload: all
  fp8_recipe: blockwise # model.precision=fp8 turns it on
rollout:
  engines: 4
  tensor_parallel_size: 4 # one key-value head on each GPU; change it together with engines
  max_response_tokens: 8192
eval:
  max_response_tokens: 16384 # responses to AIME are longer than those in training
