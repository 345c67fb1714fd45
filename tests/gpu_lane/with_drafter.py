"""Samples the built-in model with a drafter on emulated GPUs, once after each event: with_drafter.py JSON_FILE

The file has the prompts, the events and further settings. The rounds' responses and metrics replace them.
"""

import json
import sys
from pathlib import Path

from generated.on_gpus import NO_DYNAMO

from megarl.config import load_config
from megarl.models.family import architecture, read_hf_config
from megarl.models.storage.hugging_face import HuggingFaceFiles
from megarl.rollout.engines import options
from megarl.rollout.engines.adapters import policy_manifest
from megarl.rollout.engines.messages import CallWorkers, Request, Sampling
from megarl.rollout.engines.pool import RolloutPool
from megarl.rollout.weight_sync.transfer import DamagedWeights

TOKENS, FEW_TOKENS = 24, 6
SETTINGS = f"""model.precision=fp32 rollout.engines=1 rollout.max_response_tokens=32 rollout.max_sequences=16
    schedule.max_staleness=1 recipe.mismatch=token_tis rollout.weight_update=carry_over rollout.verify_every=1
    rollout.vllm.max_num_batched_tokens=192 rollout.vllm.compilation_config.cudagraph_capture_sizes=[16,80]
    {NO_DYNAMO}"""


class Rounds:
    def __init__(self, pool, prompts, tensors):
        self.pool, self.prompts, self.tensors, self.version = pool, prompts, tensors, 0

    def sync(self):
        self.version += 1
        self.pool.update_weights(self.tensors(), self.version)
        self.pool.wake()

    def generate(self, prompts, tokens=TOKENS):
        requests = [Request(ids, 100 * self.version + self.prompts.index(ids)) for ids in prompts]
        return self.pool.generate(requests, Sampling(1.0, 1.0, 0, tokens, ignore_eos=True))

    def sleep(self):
        self.pool.sleep()
        self.sync()
        return self.pool.run(self.generate(self.prompts))

    def carry_over(self):
        """The engine sleeps when the first prompt's short response has ended."""
        carried = self.pool.start(self.generate(self.prompts[1:]))
        short = self.pool.run(self.generate(self.prompts[:1], FEW_TOKENS))
        self.pool.sleep(briefly=True)
        self.sync()
        return short + carried.result()

    def nan(self):
        self.sync()
        supervisor = self.pool.supervisor
        self.pool.background.run(supervisor.command(supervisor.receivers(), CallWorkers("damage_drafter")))
        return self.pool.run(self.generate(self.prompts, FEW_TOKENS))

    def in_place(self):
        self.sync()
        return self.pool.run(self.generate(self.prompts))

    def restart(self):
        self.version += 1
        self.pool.background.run(self.pool.supervisor.restart(0, "a test asks for it"))
        return self.pool.run(self.generate(self.prompts), self.tensors)


def main(file):
    case, results = json.loads(file.read_text()), {}
    config = load_config("quickstart", f"{SETTINGS} {case['settings']}".split())
    arch = architecture(read_hf_config(config.model.path))
    options.draft_schedule = lambda *_: []  # every batch gets all drafts
    options.WORKER_EXTENSION = "damaged_drafter.Extension"
    with RolloutPool(config, file.parent, policy_manifest(config, arch)) as pool:
        pool.wait_ready()
        rounds = Rounds(pool, case["prompts"], lambda: HuggingFaceFiles(config.model.path).tensors(arch))
        for event in case["events"]:
            responses, damage = getattr(rounds, event)(), ""
            try:
                pool.verify()
            except DamagedWeights as error:
                damage = str(error)
            names = ("token_ids", "logprobs", "weight_versions")
            results[event] = {name: [getattr(response, name).tolist() for response in responses] for name in names}
            results[event] |= pool.take_metrics() | {"damage": damage, "restarts": pool.restarts}
    file.write_text(json.dumps(results))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
