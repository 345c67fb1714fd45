"""Convert a model between a Hugging Face folder and a Megatron distributed checkpoint, or dequantize it."""

import argparse
import os
import subprocess
from contextlib import closing

from megarl.commands.help import HelpFormatter
from megarl.commands.loading import load_libraries
from megarl.config import LearnerConfig
from megarl.models.storage.hub import download, is_hub_id
from megarl.runtime.distributed.rank import end_with_parent
from megarl.runtime.files import path
from megarl.runtime.processes import python_command, python_path
from megarl.runtime.storage.outputs import check_new_folder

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


def add_arguments(parser: argparse.ArgumentParser) -> None:
    commands = parser.add_subparsers(dest="conversion", required=True, metavar="COMMAND")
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
        command.add_argument("--dtype", choices=("bf16", "fp32"), help="precision to write (default: as stored)")
        if direction == "to-hf":
            text = "the model for a checkpoint's LoRA adapters or n-gram table (default: the run's model.path)"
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


def run(options: argparse.Namespace) -> None:
    """Run the conversion that the command line asks for."""
    load_libraries("convert", "reading the model")
    import torch

    if options.conversion == "tokenizer":
        from megarl.data.chat.tiktoken_model import convert_tokenizer

        print(convert_tokenizer(options.source))
    elif torch.cuda.is_available():  # the model may be larger than a GPU
        _run_without_gpus(options.arguments)
    else:
        _convert(options)


def _convert(options: argparse.Namespace) -> None:
    from megarl.learner.conversion.convert import certificate_of, convert
    from megarl.learner.mesh import Mesh
    from megarl.models.storage.dequantize import dequantize

    source = options.source
    if options.conversion != "to-hf" and is_hub_id(str(source)):
        check_new_folder(options.out)
        source = download(str(source), "")
    if options.conversion == "dequantize":
        print(dequantize(source, options.out))
        return
    with closing(Mesh(LearnerConfig(world_size=1))) as mesh:
        print(convert(options.conversion, source, options.out, options.dtype, mesh, True, options.base_model))
    print(f"read back and compared with the original: {certificate_of(options.out)}")


def _run_without_gpus(arguments: list[str]) -> None:
    """Run the command in another process. Raises SystemExit if it has reported an error."""
    variables = os.environ | python_path() | {"CUDA_VISIBLE_DEVICES": ""}
    command = python_command("megarl.cli", *arguments)
    with subprocess.Popen(command, env=variables, preexec_fn=end_with_parent, start_new_session=True) as child:
        try:
            status = child.wait()
        except KeyboardInterrupt:
            child.terminate()  # which removes what it has written
            child.wait()
            raise
    if status:
        raise SystemExit(status if status > 0 else 128 - status)
