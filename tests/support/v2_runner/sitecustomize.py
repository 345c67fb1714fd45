"""With this folder on PYTHONPATH, engines can use vLLM's V2 model runner, that of GPUs: Triton interprets its kernels.

vLLM wants a CPU backend of Triton to be registered, but the interpreter never calls it.
"""

import os
from types import SimpleNamespace

if os.environ.get("MEGARL_PROCESS", "").startswith("engine"):
    os.environ["TRITON_INTERPRET"] = "1"
    from triton.backends import backends

    backends["cpu"] = SimpleNamespace(driver=SimpleNamespace(is_active=lambda: False), compiler=None)
