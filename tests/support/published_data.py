"""Invented rows in the layouts of the data sets that the shipped configs name."""

import io
import json
from functools import partial

import PIL.Image
import pyarrow as pa
import pyarrow.parquet as pq
from stand_in_hub import lines

ROWS = 24
ANSWER = "7"


def _rows(row_of, split="train"):
    first = 0 if split == "train" else 100
    return [row_of(f"What is {n} - {n - 7}?") for n in range(first, first + ROWS)]


def _splits(row_of):
    return {split: _parquet(_rows(row_of, split)) for split in ("train", "validation", "test")}


def _parquet(rows):
    pq.write_table(pa.Table.from_pylist(rows), file := io.BytesIO())
    return file.getvalue()


def _card(*subsets, splits=("train",)):
    files = {name: ", ".join(f"{{split: {split}, path: {name}/{split}-*}}" for split in splits) for name in subsets}
    return "---\nconfigs:\n" + "".join(f"- {{config_name: {n}, data_files: [{files[n]}]}}\n" for n in subsets) + "---\n"


def _dapo(problem):
    return {
        "prompt": problem,
        "solution": ANSWER,
        "data_source": "math_dapo",
        "source_prompt": [{"content": f"Solve it.\n\n{problem}", "role": "user"}],
        "reward_model": {"ground_truth": ANSWER, "style": "rule-lighteval/MATH_v2"},
    }


def _geometry(problem):
    PIL.Image.new("RGB", (40, 30)).save(file := io.BytesIO(), "PNG")
    return {"images": [{"bytes": file.getvalue(), "path": None}], "problem": f"<image>{problem}", "answer": ANSWER}


def _deepcoder(subset, problem):
    if subset == "lcbv5":
        tests = json.dumps([{"input": "3\n4", "output": ANSWER, "testtype": "functional"}])
        starter = "class Solution:\n    def add(self, a: int, b: int) -> int:\n        "
        return {"problem": problem, "tests": tests, "starter_code": starter, "metadata": {"func_name": "add"}}
    tests = [{"type": "stdin_stdout", "input": "3 4\n", "output": f"{ANSWER}\n"}]
    if subset == "taco":
        tests = {"inputs": ["3 4\n"], "outputs": [f"{ANSWER}\n"]}
    return {"problem": problem, "tests": json.dumps(tests), "solutions": ["print(sum(map(int, input().split())))"]}


def push_data_sets(hub):
    trained = lines(*_rows(lambda problem: {"problem": problem, "answer": ANSWER}))
    problems = lines(*_rows(lambda problem: {"problem": problem, "answer": ANSWER}, "test"))
    questions = lines(*_rows(lambda problem: {"question": problem, "answer": ANSWER}, "test"))
    olympiad = lines(*_rows(lambda problem: {"question": problem, "final_answer": [f"${ANSWER}$"]}, "test"))
    gsm8k = _splits(lambda problem: {"question": problem, "answer": f"Subtract.\n#### {ANSWER}"})
    dapo, geometry, shard = _rows(_dapo), _splits(_geometry), "00000-of-00001.parquet"
    code = {subset: _splits(partial(_deepcoder, subset)) for subset in ("lcbv5", "primeintellect", "taco")}
    instruct = _rows(lambda problem: {"problem": problem, "generated_solution": "Subtract.", "expected_answer": ANSWER})
    data_sets = {
        "open-r1/DAPO-Math-17k-Processed": {
            "README.md": _card("all", "cn", "en"),
            f"all/train-{shard}": _parquet(dapo),
            **{f"{subset}/train-{shard}": _parquet(dapo[:2]) for subset in ("cn", "en")},
        },
        "hiyouga/geometry3k": {f"data/{split}-{shard}": geometry[split] for split in ("train", "validation", "test")},
        "openai/gsm8k": {
            "README.md": _card("main", "socratic", splits=("train", "test")),
            **{
                f"{subset}/{split}-{shard}": gsm8k[split]
                for subset in ("main", "socratic")
                for split in ("train", "test")
            },
        },
        "Hothan/OlympiadBench": {
            "README.md": _card("OE_TO_maths_en_COMP", "OE_TO_maths_zh_COMP"),
            **{f"OE_TO_maths_{language}_COMP/train-0.jsonl": olympiad for language in ("en", "zh")},
        },
        "agentica-org/DeepCoder-Preview-Dataset": {
            "README.md": _card(*code, splits=("train", "test")),
            **{
                f"{subset}/{split}-{shard}": rows[split] for subset, rows in code.items() for split in ("train", "test")
            },
        },
        "nvidia/OpenMathInstruct-2": {
            "README.md": _card("default", splits=("train", "train_1M")),
            f"default/train-{shard}": _parquet(instruct[:2]),
            f"default/train_1M-{shard}": _parquet(instruct),
        },
        "lkevinzc/math-12k": {"train.jsonl": trained},
        "ScaleML-RLHF/numina_math": {"train.jsonl": trained},
        "HuggingFaceH4/MATH-500": {"test.jsonl": problems},
        "HuggingFaceH4/aime_2024": {"train.jsonl": problems},
        "math-ai/aime25": {"test.jsonl": problems},
        "math-ai/amc23": {"test.jsonl": questions},
        "math-ai/minervamath": {"test.jsonl": questions},
    }
    for name, files in data_sets.items():
        hub.push(f"datasets/{name}", files)
