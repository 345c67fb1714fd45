# The paper's evaluation: avg@16 at temperature 1 with at most 4096 tokens on three sets, and the mean over them.
#   megarl eval eval_paper model.path=runs/x run.dir=runs/x_eval   # a run's newest checkpoint
#   megarl eval eval_paper model.path=Qwen/Qwen2.5-1.5B-Instruct   # a Hugging Face folder or name
#   megarl eval eval_paper "data.eval=[math500=math500.jsonl, minerva=minerva.jsonl]"   # local files
# The grader of the authors' scripts is reward.name=verl_math_verify; on Minerva it accepts fewer right answers.
# Qwen2.5-Math-7B has 4096 positions: add rollout.max_response_tokens=3072, as the released scripts did.
setting: paper # prompt, temperature, samples and limits
run:
  dir: runs/eval_paper
model:
  path: meta-llama/Llama-3.2-3B-Instruct
  precision: bf16
data:
  train: data/numina.jsonl # not read by eval
  eval: [math500, minerva, olympiadbench]
