"""Transformer Engine's compiled library loads beside the cuBLAS that megarl gives it, and takes torch's cuDNN."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from megarl.runtime.libraries.known_defects import SOUND_CUBLAS
from megarl.runtime.libraries.versions import LIBRARIES

pytestmark = [pytest.mark.processes, pytest.mark.current]
ROOT = Path(__file__).parents[2]
CURRENT = ROOT / ".venv-current/te-library"  # see the Makefile
LOAD = """
import ctypes, os, sys
ctypes.CDLL("libnvrtc.so.13", os.RTLD_GLOBAL)
print(ctypes.CDLL(sys.argv[1], os.RTLD_GLOBAL | os.RTLD_LAZY).nvte_cublas_gemm)  # as `import transformer_engine` does
"""
LOAD_CUDNN = """
import runpy, sys, torch
from megarl.runtime.libraries.cudnn import cudnn_folders, share_cudnn_of_torch
if sys.argv[2] == "shared":
    share_cudnn_of_torch()
runpy.run_path(sys.argv[1])["_load_cuda_library"]("cudnn")  # as `import transformer_engine` does
print(*cudnn_folders())
"""


def load(library, sites, scratch):
    """Load the library in the folder `library`, with the CUDA libraries of the first of `sites` that has each."""
    subprocess.run(["c++", "-shared", "-x", "c++", os.devnull, "-o", scratch / "libcuda.so.1"], check=True)  # no driver
    folders = [*(folder for site in sites for folder in site.glob("nvidia/*/lib")), scratch]
    command = [sys.executable, "-c", LOAD, next(library.rglob("libtransformer_engine.so"))]
    variables = os.environ | {"LD_LIBRARY_PATH": os.pathsep.join(map(str, folders))}
    return subprocess.run(command, env=variables, capture_output=True, text=True)


def test_the_current_library_needs_the_cublas_that_doctor_names(tmp_path):
    (site,) = CURRENT.parent.glob("lib/*/site-packages")
    assert (CURRENT / f"transformer_engine_cu13-{LIBRARIES['transformer-engine'].current}.dist-info").is_dir()
    assert (CURRENT / f"nvidia_cublas-{SOUND_CUBLAS.partition('==')[2]}.dist-info").is_dir()
    done = load(CURRENT, [CURRENT, site], tmp_path)
    assert done.returncode == 0, done.stderr
    assert "undefined symbol: cublasLt" in load(CURRENT, [site], tmp_path).stderr, "torch's own cuBLAS is enough now"


def test_the_cudnn_of_a_cuda_toolkit_is_not_loaded_beside_torchs(tmp_path):
    subprocess.run(["c++", "-shared", "-x", "c++", os.devnull, "-o", tmp_path / "libcudnn.so.9.1"], check=True)
    (of_torch,) = CURRENT.parent.glob("lib/*/site-packages/nvidia/cudnn/lib")
    loader = CURRENT.parent / "emulated-gpu/transformer_engine/common/__init__.py"
    variables = os.environ | {"CUDA_HOME": str(tmp_path), "NVTE_PROJECT_BUILDING": "1"}  # which skips its own loading

    def folders(mode):
        command = [sys.executable, "-c", LOAD_CUDNN, loader, mode]
        return set(subprocess.check_output(command, env=variables, text=True).split())

    assert folders("shared") == {str(of_torch)}
    assert folders("alone") == {str(of_torch), str(tmp_path)}, "Transformer Engine takes torch's by itself now"
