"""Record folders of a release whose data and reward are read differently today, for test_upgrade.py.

    python tests/compat/write_misread.py tests/compat/releases/46ba7b60_misread.tar.xz

Run it in an environment that has release 46ba7b60 installed. It showed no options, kept a row without a ground truth,
dropped Alpaca's `input`, and called reward(prompt, response) with the response and the ground truth. The archive holds:

    run/            grpo on quiz.jsonl, killed at the end of step 5 of 6, with a checkpoint of step 3
    eval/           an evaluation of that checkpoint on exam.jsonl
    sft/            the first 2 steps on alpaca.jsonl
"""

import json
import os
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

import yaml
from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers import PreTrainedTokenizerFast
from write_release import CONFIG, KILLED, anonymize_lease, as_only_rank, without_the_machine, write_model

REWARD = """import json
from pathlib import Path


def reward(prompt, response):
    with Path(__file__).with_name("calls.jsonl").open("a") as file:
        print(json.dumps([prompt, response]), file=file)
    return (len(prompt) + len(response)) % 2
"""


def write_rows(name, rows):
    Path(name).write_text("".join(json.dumps(row) + "\n" for row in rows))


def byte_tokenizer():
    symbols = ["<pad>", "<eos>", *sorted(pre_tokenizers.ByteLevel.alphabet())]
    tokenizer = Tokenizer(models.BPE({symbol: i for i, symbol in enumerate(symbols)}, []))
    tokenizer.pre_tokenizer, tokenizer.decoder = pre_tokenizers.ByteLevel(add_prefix_space=False), decoders.ByteLevel()
    return PreTrainedTokenizerFast(tokenizer_object=tokenizer, pad_token="<pad>", eos_token="<eos>")


def write_inputs():
    write_model(byte_tokenizer(), positions=256, vocab_size=258)
    quiz = [{"question": f"{n}+1=", "choices": [str(n), str(n + 1)], "answer": "B"} for n in range(24)]
    write_rows("quiz.jsonl", [*quiz[:20], {"question": "0/0=", "choices": ["0", "1"], "answer": "#DIV/0!"}])
    write_rows("exam.jsonl", quiz[20:])
    write_rows("alpaca.jsonl", [{"instruction": "1+", "input": f"{n}=", "output": str(n + 1)} for n in range(8)])
    Path("mine.py").write_text(REWARD)
    data = {"train": "quiz.jsonl", "eval": "exam.jsonl", "max_prompt_tokens": 200}
    run = CONFIG | {"data": data, "recipe": "grpo", "reward": {"name": "math + mine:reward"}, "optim": {"lr": 0.001}}
    run["rollout"] = {"max_response_tokens": 24, "stop": [*"abcdefghijklmnop"]}  # or nearly all would be truncated
    Path("run.yaml").write_text(yaml.safe_dump(run))
    data = {"train": "alpaca.jsonl", "prompt_key": "instruction", "answer_key": "output", "max_prompt_tokens": 16}
    sft = {"run": {"dir": "sft", "steps": 2}, "data": data, "schedule": {"prompts_per_step": 2}}
    Path("sft.yaml").write_text(yaml.safe_dump(sft | {name: CONFIG[name] for name in ("model", "rollout")}))


def main(archive):
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        write_inputs()
        assert as_only_rank("-c", KILLED, "train", "run.yaml") == -9
        assert as_only_rank("-m", "megarl.cli", "sft", "sft.yaml") == 0
        evaluation = ["eval", "run.yaml", "model.path=run", "run.dir=eval"]
        subprocess.run([sys.executable, "-m", "megarl.cli", *evaluation], check=True)
        anonymize_lease(Path("run/lease.megarl"))
        with tarfile.open(archive, "w:xz") as packed:
            for name in sorted(os.listdir()):
                packed.add(name, filter=without_the_machine)


if __name__ == "__main__":
    main(Path(sys.argv[1]).absolute())
