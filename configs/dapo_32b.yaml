# DAPO on Qwen2.5-32B, on 16 nodes of 8 GPUs. It follows volcengine/verl at 4f80e465,
# recipe/dapo/run_dapo_qwen2.5_32b.sh.
#   sbatch --nodes=16 --gpus-per-node=8 launch/slurm.sbatch train dapo_32b
run:
  dir: runs/dapo_32b
  steps: 400
  checkpoint_every: 0
  evaluate_every: 5
model:
  path: Qwen/Qwen2.5-32B
  precision: bf16
data:
  train: open-r1/DAPO-Math-17k-Processed
  eval: [aime24]
  decontaminate: false # the authors' data, whole; any overlap is reported beside the score
  chat_template: true
  prompt_template: "Solve the following math problem step by step. The last line of your response should be of the form \
    Answer: $Answer (without quotes) where $Answer is the answer to the problem.\n\n{problem}\n\n\
    Remember to put your answer on its own line after \"Answer:\"."
  max_prompt_tokens: 2048
reward:
  lenient: true
recipe:
  name: dapo
  overlong_cache_tokens: 4096
  dual_clip: 10
  backfill_rounds: 10
schedule:
  prompts_per_step: 512
  samples_per_prompt: 16
  minibatch_prompts: 32
optim:
  lr: 1.0e-6
  warmup_steps: 10
  weight_decay: 0.1
learner:
  world_size: 128
  tensor_model_parallel_size: 8
  pipeline_model_parallel_size: 2
  offload: all
rollout:
  engines: 16
  tensor_parallel_size: 8
  max_response_tokens: 20480
eval:
  samples_per_prompt: 32
  temperature: 1.0
  top_p: 0.7
