"""Print what preflight says on emulated GPUs, as JSON: python -m emulated_gpu preflight_lines.py SETTINGS ...

Each argument is overrides of the quick start; those in capitals are environment variables, SM for the GPUs' compute
capability, or TE for the release of Transformer Engine.
"""

import json
import os
import sys
from importlib.metadata import version
from unittest.mock import patch

from emulated_gpu import runtime

from megarl.config import load_config
from megarl.loop.preflight import check_gpu_memory, check_machine, check_model, check_state_blocks
from megarl.loop.preflight.machine import check_precision
from megarl.runtime.messages.terminal import findings_of
from megarl.types import UserError


def check(overrides):
    config = load_config("quickstart", overrides)
    major, minor = map(int, os.environ.get("SM", "9.0").split("."))
    runtime.PROPERTIES |= {"major": major, "minor": minor}
    check_precision(config)
    check_machine(config, generates=True)
    check_model(config, "train", weights=True)
    check_gpu_memory(config, "train")
    check_state_blocks(config)


def said(words):
    variables = dict(word.split("=") for word in words if word[0].isupper())
    versions = {"transformer-engine": variables.get("TE", version("transformer-engine"))}
    with patch.dict(os.environ, variables), patch("megarl.config.attention.package_versions", lambda _: versions):
        try:
            return "\n".join(map(str, findings_of(lambda: check([word for word in words if word[0].islower()]))))
        except UserError as error:
            return f"refused: {error}"


print(json.dumps([said(settings.split()) for settings in sys.argv[1:]]))
