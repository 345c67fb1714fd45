# The text model of Qwen4-35B-A3B, on 2 nodes of 8 GPUs of 80 GB. It needs vLLM 0.36.
#   sbatch --nodes=2 --gpus-per-node=8 launch/slurm.sbatch train qwen4_35b_a3b
# On one node of H200s add learner.world_size=8 learner.pipeline_model_parallel_size=1 rollout.engines=2.
run:
  dir: runs/qwen4_35b_a3b
  steps: 400
  evaluate_every: 50
model:
  path: Qwen/Qwen4-35B-A3B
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
  minibatch_prompts: 64
optim:
  lr: 1.0e-6
learner:
  world_size: 16
  pipeline_model_parallel_size: 2 # a stage on each node: experts' gradients don't cross the network
  expert_model_parallel_size: 8
  recompute: full
  offload: all
  fp8_recipe: blockwise # model.precision=fp8 turns it on; for its weight copies, add learner.precision_aware_optimizer=true
rollout:
  engines: 4
  tensor_parallel_size: 4 # change it together with engines
  kv_cache_dtype: nvfp4 # the model is trained for it, and the learner rounds alike
  routing_replay: true
  max_response_tokens: 8192
eval:
  max_response_tokens: 16384 # responses to AIME are longer than those in training
