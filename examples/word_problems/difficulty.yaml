# Measure the pass rate of each training problem under the initial policy, to filter by difficulty.
run: {dir: runs/difficulty}
model: {path: runs/word_problems_sft/hf, precision: fp32}
data:
  train: data/mawps.jsonl
  eval: data/mawps.jsonl
  eval_limit: 576
  chat_template: false # plain text, although the model is an instruct model
  prompt_template: "{problem}\nAnswer:"
  max_prompt_tokens: 160
rollout: {engines: 2, max_response_tokens: 32, max_sequences: 64}
eval: {samples_per_prompt: 4}
