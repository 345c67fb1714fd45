# Qwen3-32B on 4 nodes of 8 GPUs of 80 GB.
#   sbatch --nodes=4 --gpus-per-node=8 launch/slurm.sbatch train qwen3_32b
run:
  dir: runs/qwen3_32b
  steps: 400
  checkpoint_every: 0
  evaluate_every: 50
model:
  path: Qwen/Qwen3-32B
  precision: bf16
data:
  train: open-r1/DAPO-Math-17k-Processed
  eval: [math500, aime24]
  chat_template: true
  chat_template_kwargs: {enable_thinking: false} # thinking needs a higher rollout.max_response_tokens
  prompt_template: "{problem}\n\nPut your final answer within \\boxed{}."
  max_prompt_tokens: 1024
recipe:
  name: reinforce_rej
  aggregation: token_mean # with rewards of -1, a mean over each sequence favours long wrong responses
schedule:
  prompts_per_step: 256
  samples_per_prompt: 8
  minibatch_prompts: 128
optim:
  lr: 1.0e-6
learner:
  world_size: 32
  tensor_model_parallel_size: 4
  pipeline_model_parallel_size: 4
  offload: optimizer
  fp8_recipe: blockwise # model.precision=fp8 turns it on
rollout:
  engines: 4
  tensor_parallel_size: 8
  max_response_tokens: 8192
eval:
  max_response_tokens: 16384 # responses to AIME are longer than those in training
