"""What commands.py measures. A side takes the folder of an input and returns the work, which writes to "."."""

import hashlib
import json
import os
import random
import re
import shutil
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from typing import Any

import data
import datasets
import long_run
import pyarrow.json
import torch
from safetensors.torch import load_file, save_file
from tokenizers import ByteLevelBPETokenizer
from transformers import AutoModelForCausalLM, AutoTokenizer, LlamaConfig, PreTrainedTokenizerFast
from transformers.utils.logging import disable_progress_bar

import megarl.commands.samples
from megarl.commands.prepare_data.command import main as prepare_data
from megarl.commands.report.command import main as report
from megarl.commands.report.status import read_status
from megarl.config import LearnerConfig, load_config
from megarl.config.shipped import BUILT_IN_MODEL
from megarl.learner.checkpoints.checkpoint import CheckpointStore
from megarl.learner.conversion import certificate
from megarl.learner.conversion.convert import convert
from megarl.learner.learner import Learner
from megarl.learner.mesh import Mesh
from megarl.loop.preflight import check_run
from megarl.models.family import read_hf_config
from megarl.models.storage.dequantize import dequantize
from megarl.recipes.published import SFT
from megarl.runtime.storage.io_progress import fsync
from megarl.samples.reader import run_file
from megarl.samples.table import StoredSample, as_line
from megarl.types import RewardStatus

Work = Callable[[], object]
Side = Callable[[Path], Work]
ONE_RANK = ["learner.world_size=1", "learner.tensor_model_parallel_size=1"]
WEIGHTS, LAYERS, HEAD, PROMPT_TOKENS = "model.safetensors", 24, 64, 1024
PER_STEP, PER_PROMPT, CHARACTERS = 8000, 8, 2000  # samples; of a response
CHATML = (
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)


@dataclass(frozen=True)
class Case:
    name: str
    make: Callable[[Path, int], None]  # writes an input of a size
    unit: str
    tiny: int  # the size of the warm-up; 0 for a whole program, which has none
    usual: int
    ours: Side
    library: str = ""
    theirs: Side | None = None


@cache
def mesh() -> Mesh:
    return Mesh(LearnerConfig(world_size=1))


def save_llama(folder: Path, width: int, layers: int, vocabulary: int) -> None:
    shape = {"hidden_size": width, "intermediate_size": 4 * width, "num_attention_heads": width // HEAD}
    config = LlamaConfig(vocab_size=vocabulary, num_hidden_layers=layers, max_position_embeddings=4096, **shape)
    config.bos_token_id, config.eos_token_id = None, 1
    with torch.device("meta"):
        shapes = {name: weight.shape for name, weight in AutoModelForCausalLM.from_config(config).state_dict().items()}
    drawn = cache(lambda shape: torch.randn(shape).mul_(0.02).add_(len(shape) == 1).bfloat16())  # drawing is slow
    folder.mkdir()
    save_file({name: drawn(shape).clone() for name, shape in shapes.items()}, folder / WEIGHTS, {"format": "pt"})
    config.save_pretrained(folder)
    for file in BUILT_IN_MODEL.glob("tokenizer*"):
        shutil.copy(file, folder)


def model(folder: Path, megabytes: int) -> None:
    """Write a bf16 Llama of about this size in 24 layers, whose embeddings are a tenth of it, and its checkpoint."""
    width = max(round((megabytes * 0.9e6 / (2 * 16 * LAYERS)) ** 0.5 / HEAD), 1) * HEAD
    save_llama(folder / "hf", width, LAYERS, 20 * width)
    convert("to-megatron", folder / "hf", folder / "megatron", None, mesh())


def converted(command: str, folder: Path, certify: bool = False, compares: bool = True) -> Work:
    if not compares:
        certificate.memory_left = lambda: 0
    source = folder / ("hf" if command == "to-megatron" else "megatron")
    return partial(convert, command, source, Path("out"), None, mesh(), certify)


def written(tensors: dict[str, torch.Tensor]) -> None:
    save_file(tensors, WEIGHTS)
    fsync(Path(WEIGHTS))


def copied(folder: Path) -> Work:
    return lambda: written(load_file(folder / "hf" / WEIGHTS))


def copied_and_run(folder: Path) -> Work:
    @torch.no_grad()
    def work() -> None:
        copied(folder)()
        disable_progress_bar()
        loaded = AutoModelForCausalLM.from_pretrained(folder / "hf", dtype=torch.float32)
        loaded(torch.arange(certificate.PROBE_TOKENS)[None]).logits.log_softmax(-1)

    return work


def fp8_model(folder: Path, megabytes: int) -> None:
    model(folder, megabytes)
    tensors = load_file(folder / "hf" / WEIGHTS)
    tensors |= {name: tensor.to(torch.float8_e4m3fn) for name, tensor in tensors.items() if "proj" in name}
    save_file(tensors, folder / WEIGHTS)
    (folder / WEIGHTS).replace(folder / "hf" / WEIGHTS)


def cast_to_bf16(folder: Path) -> Work:
    return lambda: written({name: tensor.bfloat16() for name, tensor in load_file(folder / "hf" / WEIGHTS).items()})


def trained_model(folder: Path, megabytes: int) -> None:
    """Write a model whose checkpoint, at 14 bytes a parameter, has about this size."""
    save_llama(folder / "hf", max(round((megabytes * 1e6 / (14 * 16 * 8)) ** 0.5 / HEAD), 1) * HEAD, 8, 512)


def learner_of(folder: Path) -> Learner:
    keys = [f"model.path={folder / 'hf'}", "model.precision=bf16", "run.track_kl=false", *ONE_RANK]
    return Learner(load_config("quickstart", keys), SFT, read_hf_config(folder / "hf"), mesh())


def checkpoint(folder: Path, loads: bool = False) -> Work:
    learner, store = learner_of(folder), CheckpointStore(Path("checkpoints").absolute(), mesh(), keep=1)

    def save() -> None:
        store.write(1, learner.stored, folder / "hf", {})
        store.commit(wait=True)

    if not loads:
        return save
    save()
    return lambda: store.load(store.latest(), learner.stored)


def plain_checkpoint(folder: Path, loads: bool = False) -> Work:
    weights = load_file(folder / "hf" / WEIGHTS)
    state = {f"{name}.{i}": weight.float() for name, weight in weights.items() for i in range(3)}
    state |= {name: weight.clone() for name, weight in weights.items()}
    if not loads:
        return partial(written, state)
    written(state)
    return lambda: [state[name].copy_(tensor) for name, tensor in load_file(WEIGHTS).items()]


def rows(folder: Path, count: int) -> None:
    """Write problems like NuminaMath's, 500 to evaluate on, and a model with a byte-level BPE and a chat template."""
    rng, words = random.Random(1), data.WORDS.split()
    held_out = [data.text(rng, words, 250) for _ in range(500)]
    with (folder / "rows.jsonl").open("w") as file:
        for _ in range(count):
            row = {"problem": data.text(rng, words, 250), "answer": str(rng.randrange(10_000))}
            print(json.dumps(row, ensure_ascii=False), file=file)
    (folder / "held.jsonl").write_text(
        "".join(json.dumps({"problem": text, "question": text, "answer": "1"}) + "\n" for text in held_out)
    )
    save_llama(folder / "hf", HEAD, 1, 1024)
    trained = ByteLevelBPETokenizer()
    trained.train_from_iterator(held_out, 1024, special_tokens=["<|im_start|>", "<|im_end|>"], show_progress=False)
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=trained, eos_token="<|im_end|>", chat_template=CHATML)
    tokenizer.save_pretrained(folder / "hf")


def prepared(folder: Path) -> Work:
    arguments = [f"{folder}/rows.jsonl", "--out", "out.jsonl", "--problem-column", "problem"]
    arguments += ["--tokenizer", f"{folder}/hf", "--ngram", "13", "--decontaminate", f"held={folder}/held.jsonl"]
    return partial(prepare_data, arguments)


def token_count(tokenizer: Any, problem: str) -> int:
    chat = [{"role": "user", "content": problem}]
    return len(tokenizer.apply_chat_template(chat, add_generation_prompt=True)["input_ids"])


def plain_script(folder: Path) -> Work:
    """Drop duplicates, long prompts, and rows that share a 13-gram with an evaluation problem."""

    def grams(text: str) -> set[tuple[str, ...]]:
        words = re.findall(r"\w+", text.casefold())
        return set(zip(*(words[i:] for i in range(13)), strict=False))

    def work() -> None:
        tokenizer, seen = AutoTokenizer.from_pretrained(folder / "hf"), set()
        with open(folder / "held.jsonl") as held, open(folder / "rows.jsonl") as source, open("out", "w") as out:
            known = set().union(*(grams(json.loads(line)["problem"]) for line in held))
            for row in map(json.loads, source):
                text = row["problem"]
                key = hashlib.blake2b("".join(text.casefold().split()).encode()).digest()
                if key not in seen and token_count(tokenizer, text) <= PROMPT_TOKENS and known.isdisjoint(grams(text)):
                    print(json.dumps(row), file=out)
                seen.add(key)

    return work


def run_keys(folder: Path) -> list[str]:
    keys = [f"model.path={folder}/hf", f"data.train={folder}/rows.jsonl", f"data.eval={folder}/held.jsonl"]
    keys += ["data.prompt_key=problem", "data.chat_template=true", f"data.max_prompt_tokens={PROMPT_TOKENS}"]
    return [*keys, "run.dir=run", *ONE_RANK]


def started(folder: Path, again: bool = False) -> Work:
    config = load_config("quickstart", run_keys(folder))

    def work() -> None:
        with check_run(config, "train", resume=True).holding_folder("train", True):
            pass

    if again:
        work()
    return work


def filtered_by_datasets(folder: Path) -> Work:
    def work() -> None:
        datasets.disable_progress_bars()
        tokenizer = AutoTokenizer.from_pretrained(folder / "hf")
        loaded = datasets.Dataset.from_json(str(folder / "rows.jsonl"), cache_dir=os.path.abspath("cache"))
        loaded.filter(lambda row: token_count(tokenizer, row["problem"]) <= PROMPT_TOKENS)

    return work


def stored_samples(folder: Path, samples: int) -> None:
    """Write one step of made-up samples with a reward of two terms, and link the other steps' files to it."""
    run, rng = folder / "run", random.Random(0)
    words = ["".join(rng.choices("abcdefghijklmnopqrstuvwxyz0123456789\\\n", k=4)) for _ in range(5000)]
    (run / "samples").mkdir(parents=True)
    with run_file(run, "train", 1).path.open("w") as file:
        for index in range(PER_STEP):
            problem, sample = divmod(index, PER_PROMPT)
            is_correct = rng.random() < 0.5
            row = StoredSample(
                **{"set": "train.jsonl", "step": 1, "kind": "train", "sample": sample, "answer": str(problem)},
                **{"prompt_id": f"train.jsonl:{problem}", "row_id": f"mine-{problem}", "extracted": str(problem)},
                prompt=" ".join(random.Random(problem).choices(words, k=CHARACTERS // 40 + 1)),
                response=" ".join(rng.choices(words, k=CHARACTERS // 5)),
                status=RewardStatus.CORRECT if is_correct else RewardStatus.WRONG,
                reward=is_correct + 0.1,
                parts={"math": float(is_correct), "format": 1.0},
                **{"finish_reason": "stop", "ending": "answer", "tokens": CHARACTERS // 4, "weight_versions": [0, 0]},
            )
            file.write(as_line(row))
    for step in range(2, samples // PER_STEP + 1):
        os.link(file.name, run_file(run, "train", step).path)


def read_by_pyarrow(folder: Path) -> Work:
    options = pyarrow.json.ReadOptions(use_threads=False)
    return lambda: [len(pyarrow.json.read_json(file, options)) for file in folder.glob("run/samples/*.jsonl")]


def long_run_folder(folder: Path, steps: int) -> None:
    training = long_run.write_samples(folder / "training", long_run.PROMPTS)
    long_run.write_run(folder / "run", steps, training, long_run.write_samples(folder / "held_out", long_run.HELD_OUT))


def parsed_metrics(folder: Path) -> Work:
    return lambda: [*map(json.loads, (folder / "run/metrics.jsonl").read_text().splitlines())]


def exported(file: str, folder: Path) -> Work:
    return partial(megarl.commands.samples.main, [f"{folder}/run", "--out", file], "megarl samples")


def reported(folder: Path) -> Work:
    return partial(report, [f"{folder}/run", "--out", "report.html"], "megarl report")


MODEL, STATE, ROWS = (model, "MB", 1, 200), (trained_model, "MB", 1, 100), (rows, "rows", 200, 8600)
RUN, COPY, PARSE = (
    (long_run_folder, "steps", 20, 200),
    ("safetensors copy", copied),
    ("parsing metrics", parsed_metrics),
)
SAMPLES = (stored_samples, "samples", PER_STEP, 40_000)
CASES = [
    *(
        Case(f"`convert {command}`{part}", *MODEL, partial(converted, command, **options), *instead)
        for command in ("to-megatron", "to-hf")
        for part, options, instead in (
            (", writing", {}, COPY),
            (", with the tensors' check", {"certify": True, "compares": False}, COPY),
            (", all", {"certify": True}, ("the copy and an fp32 forward pass", copied_and_run)),
        )
    ),
    Case(
        "`convert dequantize`",
        *(fp8_model, "MB", 1, 200),
        lambda folder: partial(dequantize, folder / "hf", Path("out")),
        *("safetensors copy with a cast", cast_to_bf16),
    ),
    Case("checkpoint, saving", *STATE, checkpoint, "safetensors write", plain_checkpoint),
    Case(
        "checkpoint, loading",
        *STATE,
        partial(checkpoint, loads=True),
        *("safetensors read", partial(plain_checkpoint, loads=True)),
    ),
    Case("`prepare-data`", *ROWS, prepared, "a plain script", plain_script),
    Case("checks at the first start", *ROWS, started, "`datasets` load and filter", filtered_by_datasets),
    Case("checks at a restart", *ROWS, partial(started, again=True), "the first start", started),
    Case("`samples`, to JSONL", *SAMPLES, partial(exported, "out.jsonl"), "pyarrow read", read_by_pyarrow),
    Case("`samples`, to Parquet", *SAMPLES, partial(exported, "out.parquet"), "pyarrow read", read_by_pyarrow),
    Case("`status`", *RUN, lambda folder: partial(read_status, folder / "run"), *PARSE),
    Case("`report`", *RUN, reported, *PARSE),
]
