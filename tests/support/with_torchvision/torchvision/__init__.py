"""Loads PyPI's torchvision, which `make env` installs apart, beside a CPU build of torch.

Its compiled operators need CUDA's libraries, and its import fails for lack of two of them. The transforms use none.
"""

import contextlib
import sys
import sysconfig
from pathlib import Path

import torch

_FOLDERS = [Path(sys.prefix, "torchvision"), Path(sysconfig.get_path("platlib"))]  # the GPU lock has it in the second
__path__ = [str(folder / "torchvision") for folder in _FOLDERS if (folder / "torchvision").is_dir()]
__file__ = str(Path(__path__[0], "__init__.py"))

from . import extension  # noqa: E402

if not extension._has_ops():
    for _name in ("nms", "qnms"):
        with contextlib.suppress(RuntimeError):  # by an import that was undone
            torch.library.define(f"torchvision::{_name}", "(Tensor dets, Tensor scores, float iou_threshold) -> Tensor")
exec(compile(Path(__file__).read_text(), __file__, "exec"))
