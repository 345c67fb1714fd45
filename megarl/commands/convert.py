"""Convert a model between a Hugging Face folder and a Megatron distributed checkpoint, or dequantize it."""

import argparse
import os
import sys

import torch

from megarl.commands.help import HelpFormatter
from megarl.config import LearnerConfig
from megarl.data.chat.tiktoken_model import convert_tokenizer
from megarl.learner.conversion.convert import PRECISIONS, certificate_of, convert
from megarl.learner.mesh import Mesh
from megarl.models.storage.dequantize import dequantize
from megarl.models.storage.hub import download, is_hub_id
from megarl.runtime.files import NotWritten, path
from megarl.runtime.processes import python_command, python_path
from megarl.runtime.storage.outputs import check_new_folder
from megarl.types import UserError

EXAMPLES = """\
A Megatron checkpoint loads at any tensor- and pipeline-parallel size. Its folder hf/ holds the configuration and the
tokenizer, as in a run's checkpoints, so it converts back by itself. Checkpoints of other Megatron frameworks come in
through the Hugging Face export of that framework.

A damaged checkpoint is refused. The output is read back: every tensor must equal the source's, rounded only by --dtype,
and the log-probs of a probe must be those of transformers. OUT.certificate.json records what was compared.

examples:
  megarl convert to-megatron models/qwen2.5-0.5b checkpoints/qwen2.5-0.5b
  megarl convert to-hf runs/x exported         # the run's latest checkpoint
"""
DEQUANTIZE = """\
It reads FP8 with scales per block, tensor or channel (quant_method fp8, fbgemm_fp8 or compressed-tensors), FP8
without scales, and gpt-oss's MXFP4.
Memory holds one output file of up to 5 GB and one tensor. Tensors that aren't quantized are copied unchanged.

example:
  megarl convert dequantize openai/gpt-oss-20b models/gpt-oss-20b-bf16
"""


def main(arguments: list[str] | None = None, name: str = "convert_checkpoint") -> None:
    """Run the command. Its error messages begin with `name`."""
    parser = argparse.ArgumentParser(
        prog=name,
        description=__doc__,
        epilog=EXAMPLES,
        formatter_class=HelpFormatter,
    )
    commands = parser.add_subparsers(dest="command", required=True, metavar="COMMAND")
    for direction, source, text in (
        ("to-megatron", "HF_FOLDER", "write HF_FOLDER, a Hugging Face model, as a Megatron distributed checkpoint"),
        ("to-hf", "CHECKPOINT", "write CHECKPOINT, or the latest one of a run folder, as a Hugging Face model"),
    ):
        command = commands.add_parser(
            direction,
            help=text,
            description=text,
            epilog=EXAMPLES,
            formatter_class=HelpFormatter,
        )
        command.add_argument("source", type=path, metavar=source)
        command.add_argument("out", type=path, metavar="OUT", help="output folder, written atomically")
        command.add_argument("--dtype", choices=PRECISIONS.values(), help="precision to write (default: as stored)")
        if direction == "to-hf":
            text = "the model that a LoRA checkpoint's adapters are merged into (default: the run's model.path)"
            command.add_argument("--base-model", type=path, metavar="FOLDER", help=text)
    text = "write HF_FOLDER, a Hugging Face model in FP8 or MXFP4, in bf16"
    command = commands.add_parser(
        "dequantize", help=text, description=text, epilog=DEQUANTIZE, formatter_class=HelpFormatter
    )
    command.add_argument("source", type=path, metavar="HF_FOLDER")
    command.add_argument("out", type=path, metavar="OUT", help="output folder, written atomically")
    text = "add tokenizer.json to HF_FOLDER, whose tokenizer is remote code around tiktoken (Moonlight, Kimi K2)"
    command = commands.add_parser("tokenizer", help=text, description=text, formatter_class=HelpFormatter)
    command.add_argument("source", type=path, metavar="HF_FOLDER", help="changed in place; its code is not run")
    parser.set_defaults(base_model=None)
    options = parser.parse_args(arguments)
    if torch.cuda.is_available():  # the model may be larger than a GPU
        again = python_command("megarl.cli", "convert", *(sys.argv[1:] if arguments is None else arguments))
        os.execve(again[0], again, os.environ | python_path() | {"CUDA_VISIBLE_DEVICES": ""})  # signals reach it
    try:
        if options.command == "tokenizer":
            print(convert_tokenizer(options.source))
            return
        if options.command != "to-hf" and is_hub_id(str(options.source)):
            check_new_folder(options.out)
            options.source = download(str(options.source), "")
        if options.command == "dequantize":
            print(dequantize(options.source, options.out))
            return
        mesh = Mesh(LearnerConfig(world_size=1))
        print(convert(options.command, options.source, options.out, options.dtype, mesh, True, options.base_model))
        print(f"read back and compared with the original: {certificate_of(options.out)}")
        mesh.close()
    except (UserError, NotWritten, OSError) as error:
        for line in str(error).splitlines():
            print(f"{name}: error: {line}", file=sys.stderr)
        sys.exit(2)
