"""What most users do first, on a published model from the hub."""

import csv

import pytest
import torch
from small_runs import metrics_of
from transformers import AutoModelForCausalLM, AutoTokenizer
from whole_runs import megarl, train

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
CONFIG = f"""
run: {{steps: 3}}
model: {{path: {MODEL}, precision: bf16}}
data: {{train: sums.csv, eval: held_out.csv, chat_template: true, max_prompt_tokens: 64}}
recipe: grpo
schedule: {{prompts_per_step: 4, samples_per_prompt: 4}}
optim: {{lr: 1.0e-5}}
rollout: {{max_response_tokens: 16, max_sequences: 16}}
reward: {{name: 'contains:the_answer', grade_truncated: true}}
eval: {{top_p: 0.95, top_k: 20, samples_per_prompt: 2}}
"""


@pytest.mark.full
@pytest.mark.fresh
@pytest.mark.processes
def test_it_trains_on_a_csv_file_is_stopped_resumes_and_exports(tmp_path):
    (tmp_path / "mine.yaml").write_text(CONFIG)
    (tmp_path / "contains.py").write_text("def the_answer(response, answer):\n    return answer in response\n")
    for name, numbers in (("sums", range(10, 22)), ("held_out", range(30, 34))):
        with (tmp_path / f"{name}.csv").open("w", newline="") as file:
            csv.writer(file).writerows([("question", "answer"), *((f"What is {n} + 7?", n + 7) for n in numbers)])

    stopped = megarl("train", "mine.yaml", "run", folder=tmp_path, failpoint="rank 0 update 2 term", seconds=900)
    assert stopped.returncode == 130 and "stopped by SIGTERM after step 2" in stopped.stdout, stopped.stderr
    assert "resuming from" in train("mine.yaml", "run", "--resume", folder=tmp_path, seconds=900).stdout

    before, *steps = metrics_of(tmp_path / "run")
    assert [row["step"] for row in steps] == [1, 2, 3] and all(row["optim/grad_norm"] > 0 for row in steps)
    assert "eval/avg@2" in before and "eval/avg@2" in steps[-1]
    trained, report = AutoModelForCausalLM.from_pretrained(tmp_path / "run/hf", output_loading_info=True)
    assert not any(report.values()), report
    tokens = AutoTokenizer.from_pretrained(tmp_path / "run/hf")("What is 12 + 7?", return_tensors="pt")
    with torch.no_grad():
        new, old = (model(**tokens).logits.float() for model in (trained, AutoModelForCausalLM.from_pretrained(MODEL)))
    assert not torch.equal(new, old) and torch.cosine_similarity(new.flatten(), old.flatten(), dim=0) > 0.99
