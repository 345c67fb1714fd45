"""vLLM's own Scheduler and KVCacheManager without a model, behind the methods of `EngineModel`."""

import json
import os
import tempfile
from functools import cache
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch

from megarl.planner.engine_rates import EngineRates
from megarl.rollout.engines.usage import Usage
from megarl.rollout.engines.vllm_engine import FULL_CACHE
from simulation.engine_model import BLOCK, Decoding, Job

BATCHED_TOKENS, POSITIONS = 16384, 131072


@cache
def _vllm_config(slots: int) -> Any:
    os.environ.update(HF_HUB_OFFLINE="1", VLLM_NO_USAGE_STATS="1", VLLM_HOST_IP="127.0.0.1", VLLM_LOGGING_LEVEL="ERROR")
    from vllm import EngineArgs
    from vllm.model_executor.models import registry

    model = json.loads((Path(__file__).resolve().parents[3] / "megarl/data/base_model/config.json").read_text())
    with tempfile.TemporaryDirectory() as folder, patch.object(registry, "_run_in_subprocess", lambda call: call()):
        Path(folder, "config.json").write_text(json.dumps(model | {"max_position_embeddings": POSITIONS}))
        batches = {"max_num_seqs": slots, "max_num_batched_tokens": BATCHED_TOKENS, "enable_chunked_prefill": True}
        plain = {"skip_tokenizer_init": True, "enforce_eager": True, "async_scheduling": False}
        config = EngineArgs(model=folder, enable_prefix_caching=True, **batches, **plain).create_engine_config()
    config.cache_config.block_size = BLOCK
    return config


class VllmModel:
    def __init__(self, rates: EngineRates, slots: int) -> None:
        config = _vllm_config(slots)
        from vllm.utils.hashing import get_hash_fn_by_name
        from vllm.v1.core.kv_cache_utils import get_request_block_hasher, init_none_hash
        from vllm.v1.core.sched.scheduler import Scheduler
        from vllm.v1.kv_cache_interface import FullAttentionSpec, KVCacheConfig, KVCacheGroupSpec
        from vllm.v1.structured_output import StructuredOutputManager

        config.cache_config.num_gpu_blocks = blocks = rates.cache_tokens // BLOCK + 1  # one is the null block
        init_none_hash(hashed := get_hash_fn_by_name(config.cache_config.prefix_caching_hash_algo))
        spec = FullAttentionSpec(block_size=BLOCK, num_kv_heads=1, head_size=1, dtype=torch.bfloat16)
        layout = KVCacheConfig(blocks, [], [KVCacheGroupSpec(["layer"], spec)])
        self._scheduler = Scheduler(config, layout, StructuredOutputManager(config), BLOCK)
        self._hasher = get_request_block_hasher(BLOCK, hashed)
        self._live: dict[str, tuple[Job, Any]] = {}
        self.rates, self.usage = rates, Usage()

    def __bool__(self) -> bool:
        return bool(self._live)

    def add(self, job: Job) -> None:
        from vllm import SamplingParams
        from vllm.v1.request import Request

        tokens = [job.prompt] * job.shared + [job.owner] * (job.context - job.shared)
        params = SamplingParams(max_tokens=job.end - job.context, ignore_eos=True)
        request = Request(str(job.number), tokens, params, None, block_hasher=self._hasher)
        self._live[request.request_id] = job, request
        self._scheduler.add_request(request)

    def reset_cache(self) -> None:
        self._scheduler.reset_prefix_cache()

    def schedule(self) -> int:
        self._plan = self._scheduler.schedule()
        for new in self._plan.scheduled_new_reqs:
            if not self._live[new.req_id][1].num_preemptions:
                self.usage.prompt_tokens += len(new.prompt_token_ids)
                self.usage.cached_tokens += new.num_computed_tokens
        return 1

    def seconds(self, steps: int) -> float:
        parts = [
            (self._live[name][1].num_computed_tokens, new) for name, new in self._plan.num_scheduled_tokens.items()
        ]
        attention = sum(self.rates.attention(end - new, end) for end, new in parts if new > 1)
        step = self.rates.step(self._plan.total_num_scheduled_tokens, sum(end for end, _ in parts))
        return Decoding().with_host(step, len(parts)) + attention

    def advance(self, steps: int) -> list[Job]:
        from vllm.v1.outputs import ModelRunnerOutput

        scheduler, names = self._scheduler, list(self._plan.num_scheduled_tokens)
        live = (self._live[name] for name in names)
        tokens = [[job.owner] * (request.num_computed_tokens >= request.num_tokens) for job, request in live]
        scheduler.update_from_output(self._plan, ModelRunnerOutput(names, {n: i for i, n in enumerate(names)}, tokens))
        finished = [self._live.pop(name) for name in sorted(scheduler.finished_req_ids)]
        self.usage.preemptions += sum(request.num_preemptions for _, request in finished)
        self.usage.is_full = scheduler.kv_cache_manager.usage >= FULL_CACHE and scheduler.get_request_counts()[1] > 0
        return [job for job, _ in finished]
