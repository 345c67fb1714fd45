"""With this folder on PYTHONPATH, vLLM can import Qwen3.5's text model although torchvision is missing.

PyPI's torchvision doesn't load beside a CPU build of torch. vLLM needs it only for a function that resizes images.
The tests of all families, which need this, also get the workers of their engines from the fork servers.
"""

import sys
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType

if not find_spec("torchvision"):
    images = ModuleType("transformers.models.qwen2_vl.image_processing_qwen2_vl")
    images.smart_resize = None
    sys.modules[images.__name__] = images

sys.path.append(str(Path(__file__).parents[1]))
import_module("forked_workers").install()
