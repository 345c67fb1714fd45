"""With failing_libc.c preloaded: write each kind of output while one call fails, for every such call in turn.

python outputs.py KIND ...
"""

import base64
import ctypes
import errno
import json
import shutil
import sys
from collections import Counter
from functools import cache
from itertools import count, product
from pathlib import Path

import torch
from safetensors.torch import load_file, save_file

import megarl
from megarl.config import LearnerConfig, parse_config
from megarl.models.storage.hugging_face import export_model
from megarl.runtime.storage import io_errors

LIBC, DISK, MODEL = ctypes.CDLL(None), Path("disk").absolute(), Path(megarl.__file__).parent / "data/base_model"
OUT, WEIGHTS = DISK / "out", load_file(MODEL / "model.safetensors")


@cache
def mesh():
    from megarl.learner.mesh import Mesh

    return Mesh(LearnerConfig())


# Each kind prepares its inputs and the earlier contents of DISK, and returns the function that writes the output.
def export():
    return lambda: export_model(OUT, MODEL, WEIGHTS.items())


def export_again():
    export_model(OUT, MODEL, ((name, tensor + 1) for name, tensor in WEIGHTS.items()))
    return export()


def adapter():
    from megarl.learner.learner import Learner
    from megarl.learner.modules.lora import save_adapters
    from megarl.models.family import read_hf_config
    from megarl.recipes.published import SFT

    config = parse_config({"model": {"path": str(MODEL)}, "data": {"train": "x"}, "learner": {"lora": {"rank": 4}}})
    learner = Learner(config, SFT, read_hf_config(MODEL), mesh())
    arguments = learner.policy.module, learner.arch, config.learner.lora, mesh(), str(MODEL), None
    return lambda: save_adapters(OUT, *arguments, {"README.md": "a card"})


def to_megatron():
    from megarl.learner.conversion import convert

    return lambda: convert.to_megatron(MODEL, OUT, None, mesh())


def to_hf():
    from megarl.learner.conversion import convert

    convert.to_megatron(MODEL, Path("checkpoint"), None, mesh())
    return lambda: convert.to_hf(Path("checkpoint"), OUT, None, mesh())


def dequantized():
    from megarl.models.storage.dequantize import dequantize

    source = shutil.copytree(MODEL, Path("fp8"))
    quantized = {name: tensor.to(torch.float8_e4m3fn) for name, tensor in WEIGHTS.items() if "proj.weight" in name}
    save_file(WEIGHTS | quantized, source / "model.safetensors")
    return lambda: dequantize(source, OUT)


def tokenizer():
    from megarl.data.chat.tiktoken_model import convert_tokenizer

    (DISK / "tiktoken.model").write_text("".join(f"{base64.b64encode(bytes([n])).decode()} {n}\n" for n in range(256)))
    (DISK / "code.py").write_text("class Own:\n    pat_str = '|'.join(['.'])\n")
    settings = {"auto_map": {"AutoTokenizer": ["code.Own", None]}, "added_tokens_decoder": {"256": {"content": "[E]"}}}
    (DISK / "tokenizer_config.json").write_text(json.dumps(settings))
    return lambda: convert_tokenizer(DISK)


def prepared_data():
    from megarl.commands.prepare_data.command import main

    Path("rows.jsonl").write_text("".join(f'{{"question": "{n}+1=", "answer": "{n + 1}"}}\n' for n in range(300)))
    return lambda: main(["rows.jsonl", "--out", f"{OUT}.jsonl", "--eval-fraction", "0.1"], "prepare-data")


def contents():
    """A checkpoint's index has its scratch folder and a random id, so it only has to end as a pickle does."""
    files = {file.relative_to(DISK): file.read_bytes() for file in DISK.rglob("*") if file.is_file()}
    return {name: data[-1:] if name.name in (".metadata", "files.json") else data for name, data in files.items()}


def check(kind):
    DISK.mkdir()
    write, outcomes = globals()[kind](), Counter()
    before, start = contents(), shutil.copytree(DISK, f"before_{kind}")
    write()
    expected = contents()
    for function, number in product(("write", "fsync", "close"), (errno.EDQUOT, errno.EIO)):
        for nth in count(1):
            shutil.rmtree(DISK)
            shutil.copytree(start, DISK)
            LIBC.arm(bytes(DISK), function.encode(), nth, number)
            try:
                write()
                outcome = "right"
            except Exception, SystemExit:
                outcome = "loud"
            has_struck = not ctypes.c_int.in_dll(LIBC, "calls_left").value
            LIBC.arm(b"", b"", 0, 0)
            if not has_struck:
                assert outcome == "right" and nth > 1, (kind, function)
                break
            after, where = contents(), (kind, function, nth, errno.errorcode[number], outcome)
            if kind == "tokenizer" and outcome == "loud":  # it writes two files in turn, and can be run again
                after = {Path("tokenizer.json"): expected[Path("tokenizer.json")]} | after
                after = before if after.items() - expected.items() == before.items() - expected.items() else after
            assert after == expected or (outcome == "loud" and after == before), where
            outcomes[outcome] += 1
    shutil.rmtree(DISK)
    print(f"checked {kind}: {dict(outcomes)}")


if __name__ == "__main__":
    io_errors.FIRST_PAUSE_SECONDS = 0.0
    for kind in sys.argv[1:]:
        check(kind)
