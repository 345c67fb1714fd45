"""A real vLLM engine with images, stepped by hand. It keeps its dummy weights."""

import os
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.processes, pytest.mark.full]

INTERRUPTED = """
import sys
import numpy as np
from pictures import png
from megarl.config import parse_config
from megarl.data.chat.image_processor import image_processor
from megarl.data.images import ImageStore
from megarl.models.family import architecture, read_hf_config
from megarl.rollout.engines.adapters import policy_manifest
from megarl.rollout.engines.messages import Request, Sampling
from megarl.rollout.engines.options import engine_options
from megarl.rollout.engines.vllm_engine import Engine

data = {"train": "arithmetic", "images": True, "chat_template": True, "image_cache": "cache", "max_prompt_tokens": 180}
rollout = {"max_response_tokens": 30, "max_sequences": 4, "vllm": {"max_num_batched_tokens": 210}}  # and embeddings
config = parse_config({"model": {"path": (model := sys.argv[1])}, "data": data, "rollout": rollout})
engine = Engine(engine_options(config), [], policy_manifest(config, architecture(read_hf_config(model))))
engine.version, processor, done = 0, image_processor(model, {}), {}

def submit(number, picture, text, tokens):
    images = (ImageStore(config.data).reference(png(picture, 16, 16), None),)
    request = Request(processor.expand([processor.token_id, *[5] * text], images), 0, images=images)
    engine.submit([(number, request)], Sampling(1.0, 1.0, 0, tokens, ignore_eos=True), fresh=False)
    assert not engine.begin()
    done.update(engine.step())

def finish():
    while engine.can_step:
        done.update(engine.step())

submit(0, 0, 140, 30)
finish()
submit(1, 0, 140, 30)  # its image is in the cached prefix
for number in range(2, 20):  # these displace its embeddings
    submit(number, number, 1, 1)
assert 1 not in done and engine.llm.llm_engine.reset_prefix_cache(reset_running_requests=True)  # as in a weight sync
finish()
assert engine.take_usage().cached_tokens and (done[1].token_ids == done[0].token_ids).all()
assert np.allclose(done[1].logprobs, done[0].logprobs, atol=1e-5)
"""


def test_an_interrupted_response_still_has_the_images_of_its_cached_prefix(vision_model, tmp_path):
    variables = {"VLLM_ENABLE_V1_MULTIPROCESSING": "0", "TORCH_COMPILE_DISABLE": "1"}
    variables["PYTHONPATH"] = os.pathsep.join(sys.path)
    command = [sys.executable, "-c", INTERRUPTED, str(vision_model("idefics3"))]
    done = subprocess.run(command, cwd=tmp_path, env=os.environ | variables, capture_output=True, timeout=600)
    assert done.returncode == 0, done.stderr.decode()[-3000:]
