# Qwen3-30B-A3B, one step off-policy, on 4 nodes of 8 GPUs of 80 GB: each has 4 ranks and an engine. It follows
# NVIDIA-NeMo/RL at 7ea279ab, examples/configs/recipes/llm/performance/grpo-qwen3-30ba3b-4n8g-async-1off.yaml.
#   NPROC_PER_NODE=4 sbatch --nodes=4 --gpus-per-node=8 launch/slurm.sbatch train qwen3_30b_a3b_async
run:
  dir: runs/qwen3_30b_a3b_async
  steps: 400
  checkpoint_every: 0
  evaluate_every: 50
model:
  path: Qwen/Qwen3-30B-A3B
  precision: bf16
data:
  train: nvidia/OpenMathInstruct-2
  train_split: train_1M
  train_limit: 100000 # 400 steps take 25,600
  prompt_key: problem
  answer_key: expected_answer
  eval: [math500, aime24]
  chat_template: true
  prompt_template: "{problem}\n\nPut your final answer within \\boxed{}."
  max_prompt_tokens: 1024
recipe:
  name: grpo
  baseline: leave_one_out
  aggregation: token_mean
  kl_coef: 0.01
  mismatch: token_tis
schedule:
  prompts_per_step: 64
  samples_per_prompt: 32
  max_staleness: 1
optim:
  lr: 3.0e-7
  warmup_steps: 50
learner:
  world_size: 16
  pipeline_model_parallel_size: 4 # a stage on each node: experts' tokens don't cross the network
  expert_model_parallel_size: 4
  recompute: full
  fp8_recipe: blockwise # model.precision=fp8 turns it on
rollout:
  placement: disaggregated
  engines: 4
  tensor_parallel_size: 4 # one key-value head on each GPU; NeMo-RL has 8 engines of 2
  weight_update: in_flight
  max_response_tokens: 16384 # room to think; NeMo-RL's benchmark allows 4,096
eval:
  max_response_tokens: 32768
