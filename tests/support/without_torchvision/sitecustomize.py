"""With this folder on PYTHONPATH, vLLM can import Qwen3.5's text model although torchvision is missing.

PyPI's torchvision doesn't load beside a CPU build of torch. vLLM needs it only for a function that resizes images.
"""

import sys
from importlib.util import find_spec
from types import ModuleType

if not find_spec("torchvision"):
    images = ModuleType("transformers.models.qwen2_vl.image_processing_qwen2_vl")
    images.smart_resize = None
    sys.modules[images.__name__] = images
