# JustRL on DeepSeek-R1-Distill-Qwen-1.5B, on 4 nodes of 8 GPUs. It follows thunlp/JustRL at cf444e99,
# train/run_training.sh.
#   sbatch --nodes=4 --gpus-per-node=8 launch/slurm.sbatch train justrl_1_5b
run:
  dir: runs/justrl_1_5b
  steps: 4900
  checkpoint_every: 0
  evaluate_every: 50
model:
  path: deepseek-ai/DeepSeek-R1-Distill-Qwen-1.5B
  precision: bf16
data:
  train: open-r1/DAPO-Math-17k-Processed
  prompt_key: source_prompt # with DAPO's instructions, as in the authors' data
  eval: [aime24, aime25] # the authors add AMC23, most of which is in the training data
  decontaminate: false # the authors' data, whole; any overlap is reported beside the score
  chat_template: true
  prompt_template: "{problem}\n\nPlease reason step by step, and put your final answer within \\boxed{}."
  max_prompt_tokens: 1024
recipe:
  name: grpo
  wrong_reward: -1
  clip_high: 0.28
  dual_clip: 10
  aggregation: token_mean
schedule:
  prompts_per_step: 256
  samples_per_prompt: 8
  minibatch_prompts: 64
optim:
  lr: 1.0e-6
  warmup_steps: 10
  weight_decay: 0.1
learner:
  world_size: 32
rollout:
  engines: 32
  max_response_tokens: 15360
eval:
  samples_per_prompt: 32
  temperature: 0.7
  top_p: 0.9
  max_response_tokens: 31744
