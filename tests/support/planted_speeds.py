"""A hook for engines, which gives a speed setting a planted effect: PLANTED_SPEEDS="speculative_config:fast ...".

Each decode step waits, unless its setting is `fast`. The others are `slow`, `crash` at the start, `death` in the middle
of a rollout, and `mismatch`. A setting is an argument of vllm.LLM, with =value if that matters.
"""

import os
import time
from dataclasses import replace
from pathlib import Path

VARIABLE = "PLANTED_SPEEDS"
SECONDS = "PLANTED_STEP_SECONDS"


def planted(effects, step_seconds):
    return {"MEGARL_TEST_HOOK": str(Path(__file__)), VARIABLE: effects, SECONDS: str(step_seconds)}


def plant(engine_class):
    start, step, respond, effects = engine_class.__init__, engine_class.step, engine_class._response, set()

    def planted_start(self, options, *arguments):
        given = {word for name, value in options.items() if value for word in (name, f"{name}={value}")}
        pairs = (word.split(":") for word in os.environ[VARIABLE].split())
        effects.update(effect for setting, effect in pairs if setting in given)
        if "crash" in effects:
            raise RuntimeError("a planted crash")
        start(self, options, *arguments)

    def planted_step(self):
        if "death" in effects:
            os._exit(9)
        time.sleep(float(os.environ[SECONDS]) * (0 if "fast" in effects else 1) * (3 if "slow" in effects else 1))
        return step(self)

    def planted_response(self, output):
        response = respond(self, output)
        return replace(response, logprobs=response.logprobs - 1) if "mismatch" in effects else response

    engine_class.__init__, engine_class.step, engine_class._response = planted_start, planted_step, planted_response


if __name__ == "hook" and os.environ.get("MEGARL_PROCESS", "").startswith("engine"):
    from megarl.rollout.engines.vllm_engine import Engine

    plant(Engine)
