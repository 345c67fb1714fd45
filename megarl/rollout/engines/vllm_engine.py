"""vLLM inside an engine's process: steps of generation, the weight version of each token, and sleep."""

from __future__ import annotations

import math
import os
import tempfile
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, fields
from functools import cache
from heapq import heappop, heappush
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import torch

from megarl.models.storage.hugging_face import copy_model_files
from megarl.models.storage.tokenizer_files import tokenizer_corrections
from megarl.models.weights import Manifest
from megarl.rollout.engines.adapters import ADAPTER_ID
from megarl.rollout.engines.latent_attention import expect_latent_attention
from megarl.rollout.engines.logprobs import TokenLogprobs, listed_tokens
from megarl.rollout.engines.messages import FIRST, Refused, Request, Response, Sampling, StartUpdate
from megarl.rollout.engines.usage import Usage
from megarl.rollout.engines.vllm_grammars import Grammars
from megarl.rollout.engines.vllm_images import ImageInputs
from megarl.rollout.engines.vllm_releases import release_options
from megarl.rollout.weight_sync.transfer import DamagedWeights, SyncFailure, WeightTransferError, listed
from megarl.runtime.imports import hidden, importing
from megarl.runtime.patches import expect, patch
from megarl.runtime.phases import phase
from megarl.runtime.processes import SCRATCH

FULL_CACHE = 0.9  # share of the KV cache from which waiting requests are taken to wait for it
# On a CPU, an encoder takes seconds for an image, and a step with a batch of them would pass for a hang. So a step
# takes no further image once its own have this many tokens.
CPU_IMAGE_TOKENS = 256
Waiting = tuple[int, int, Request, Sampling]  # due, number, ...: a heap of them is in the order in which they start


def import_vllm() -> None:
    """Import what an engine needs. Where nothing is compiled, vLLM needn't load Inductor's lowerings to patch them."""
    unused = ["torch._inductor.lowering"] if os.environ.get("TORCH_COMPILE_DISABLE") == "1" else []
    with importing():
        with hidden(*unused):
            import vllm
        import vllm.entrypoints.llm  # noqa: F401


def use_scratch() -> None:
    """Have vLLM's rendezvous file and sockets made in the folder that the parent removes. Call this after the imports,
    which choose the folders of caches that are to stay."""
    if scratch := os.environ.get(SCRATCH):
        tempfile.tempdir = scratch
        os.environ.setdefault("VLLM_RPC_BASE_PATH", scratch)


def tokenizer_options(model: str) -> dict[str, Any]:
    """Return further arguments of vllm.LLM: a corrected copy, in the scratch folder, of a tokenizer that transformers
    would misread. vLLM decodes with it to find stop strings."""
    if not tokenizer_corrections(model):
        return {}
    copy_model_files(model, copy := Path(tempfile.mkdtemp(prefix="tokenizer")))
    return {"tokenizer": str(copy)}


class Engine:
    """vLLM's LLM, the requests that wait for it, and the version of the weights that sampled each token."""

    def __init__(self, options: dict[str, Any], ends: Sequence[int], manifest: Manifest) -> None:
        expect_latent_attention(options)
        import_vllm()
        use_scratch()
        from vllm import LLM, EngineArgs
        from vllm.lora.request import LoRARequest
        from vllm.platforms import current_platform

        if current_platform.is_cpu():
            os.environ.pop("VLLM_CPU_KVCACHE_SPACE", None)  # it would replace kv_cache_memory_bytes
            torch.set_num_threads(int(os.environ.get("OMP_NUM_THREADS", "1")))  # a fork has its parent's number
        options = release_options() | options
        EngineArgs(**options)  # refuses unknown keys of nested options, which LLM would drop silently
        self.llm = LLM(**options, **tokenizer_options(options["model"]))
        self._core: Any = self.llm.llm_engine.engine_core.engine_core  # type: ignore[attr-defined]  # in this process
        self._usage = Usage(cache_bytes=max(int(self._core.available_gpu_memory_for_kv_cache), 0))
        kv_cache = self._core.vllm_config.cache_config
        self.cache_tokens: int = (kv_cache.kv_cache_size_tokens or 0) if kv_cache.enable_prefix_caching else 0
        self._scheduled: dict[int, tuple[Any, Request]] = {}  # for each response in progress: vLLM's request, and ours
        self._logprobs: dict[int, TokenLogprobs] = {}  # likewise
        self._interruptions = Counter[str]()  # by weight syncs and sleep, which vLLM counts as preemptions
        self.llm.collective_rpc("prepare_sync", args=(asdict(manifest),))
        # Every sync registers the adapter. If vLLM ever lost it, its loader would fail on this path.
        self._adapter = LoRARequest("policy", ADAPTER_ID, os.devnull) if manifest.adapted else None
        self._images = ImageInputs(self.llm, options) if "mm_processor_kwargs" in options else None
        self._image_tokens = CPU_IMAGE_TOKENS if current_platform.is_cpu() else math.inf
        self._grammars: Grammars | None = None  # from the first request that has one
        self._captures_routes = options.get("enable_return_routed_experts", False)
        self.slots, self.ends = options["max_num_seqs"], ends
        self.version: int | None = None  # of the weights served; None: none yet, or an update is unfinished or failed
        self.update: StartUpdate | None = None  # requested and not finished yet
        self._received = False  # whether all workers have all slices of that update
        self.busy = 0.0
        self._asleep: set[str] = set()  # vLLM's tags of the memory that it has freed
        self._waiting: list[Waiting] = []
        # For each response in progress: (first token, version) at every change of the weights.
        self._running: dict[int, list[tuple[int, int]]] = {}

    @property
    def can_step(self) -> bool:
        serves = self.version is not None and not self._asleep
        return serves and bool(self._running or self._waiting and not self.update)

    @property
    def can_update(self) -> bool:
        """Whether an update is requested and no response keeps it waiting."""
        return self.update is not None and self.version is not None and not any(map(self._holds, self._running))

    def start_update(self) -> None:
        assert self.update and not self._core.batch_queue, "a token in flight would get the wrong weight version"
        self.version = None
        self._received = False

    def call_workers(self, method: str, arguments: list[Any] | None = None) -> list[Any]:
        """Return each worker's result of a step of the weight sync. Raises WeightTransferError if one fails."""
        results: list[Any] = self.llm.collective_rpc("call_sync", args=(method, arguments))
        for worker, result in enumerate(results):
            if isinstance(result, SyncFailure):
                raise result.error.prefixed(f"worker {worker}:")
        self._received |= method == "receive"
        return results

    def finish_update(self, update: int, version: int) -> None:
        """Serve the new weights, whose checksums are the learner's. Responses in progress continue with them."""
        if not (self.update and self.update.update == update and self._received):
            raise WeightTransferError(f"it has not received the weights of sync {update}")
        self._count_interruptions()
        # Recompute running responses; else their next tokens would come from keys and values of the old weights.
        self.llm.llm_engine.reset_prefix_cache(reset_running_requests=True)
        for number, changes in self._running.items():
            if (tokens := self._tokens(number)) > changes[-1][0]:
                changes.append((tokens, version))
            else:
                changes[-1] = (tokens, version)
        self.version, self.update = version, None

    def settle(self) -> list[tuple[int, Response]]:
        """Finish the batch that vLLM's async scheduling runs ahead, and schedule no other; return what `step` does.

        Call this before weights or caches change. Then every sampled token has arrived, so its version is known.
        """
        finished: list[tuple[int, Response]] = []
        if self._core.batch_queue:
            self._core.pause_scheduler(mode="keep", clear_cache=False)
            while self._core.batch_queue:
                finished += self.step()
            self._core.resume_scheduler()
        return finished

    def verify_weights(self) -> None:
        """Raise DamagedWeights if the weights have changed since the workers remembered them; then serve nothing."""
        damaged = [f"{name} (worker {i})" for i, names in enumerate(self.call_workers("damaged")) for name in names]
        if damaged:
            self.version = None
            raise DamagedWeights(f"weights have changed since they were synced: {listed(damaged)}")

    def sleep(self, keeps_responses: bool = False) -> None:
        """Free the GPU memory; the weights are lost. Kept responses stay on the host, to be prefilled after `wake`."""
        if (self._running or self._waiting) and not keeps_responses:
            raise RuntimeError("it can't sleep: responses are being generated")
        if "weights" not in self._asleep:
            self.version = None
            self._count_interruptions()
            self.llm.collective_rpc("discard_weights_on_cpu")
            self.llm.sleep(level=2, mode="keep")
            self._asleep = {"weights", "kv_cache"}

    def wake(self, for_weights: bool = False) -> None:
        """Take the GPU memory again; with `for_weights`, only the part that holds the weights."""
        if wanted := self._asleep & ({"weights"} if for_weights else self._asleep):
            self.llm.wake_up(tags=sorted(wanted))
            self._asleep -= wanted

    def profile(self, on: bool) -> None:
        """Start recording a trace of the engine, or write it."""
        if on:
            self.llm.start_profile()
        else:
            self.llm.stop_profile()

    def submit(self, requests: list[tuple[int, Request]], sampling: Sampling, fresh: bool = True) -> None:
        if fresh and not self._running and not self._waiting and self.version is not None:
            self.settle()
            self.llm.reset_prefix_cache()
            if self._images:  # or a result's rounding would depend on the batch of an earlier step
                self.llm.llm_engine.reset_encoder_cache()
        for number, request in requests:
            heappush(self._waiting, (request.due, number, request, sampling))

    def abort(self, numbers: set[int]) -> None:
        running = numbers & self._running.keys()
        self.llm.llm_engine.abort_request([str(number) for number in running])
        for number in running:
            del self._running[number], self._logprobs[number]
            scheduled, _ = self._scheduled.pop(number)
            del self._interruptions[scheduled.request_id]
            if self._grammars:
                self._grammars.take(scheduled)
        self._waiting = sorted(waiting for waiting in self._waiting if waiting[1] not in numbers)

    def begin(self) -> list[Refused]:
        """Pass waiting requests to vLLM as far as it has room; return those that it refuses."""
        refused, spent = [], 0
        while self._waiting and not self.update and len(self._running) < self.slots:
            if new := self._new_image_tokens(self._waiting[0][2]):
                if spent >= self._image_tokens:
                    break
                spent += new
            _, number, request, sampling = heappop(self._waiting)
            try:
                self._add(number, request, sampling)
            except Exception as error:  # concerns only this request, and says what is wrong with it
                refused.append(Refused(number, told(error)))
        return refused

    def step(self) -> list[tuple[int, Response]]:
        """Run one step of generation; return the responses that it finishes, with their numbers."""
        with phase("generation") as generation:
            outputs: list[Any] = [output for output in self.llm.llm_engine.step() if output.finished]
            finished = [(int(output.request_id), self._response(output)) for output in outputs]
        self.busy += generation.seconds
        usage, scheduler = self._usage, self._core.scheduler
        filled = scheduler.kv_cache_manager.usage
        usage.seconds += generation.seconds
        usage.filled_seconds += filled * generation.seconds
        usage.peak = max(usage.peak, filled)
        usage.is_full = filled >= FULL_CACHE and scheduler.get_request_counts()[1] > 0
        return finished

    def take_usage(self) -> Usage:
        """Return the usage since the last call."""
        usage, self._usage = self._usage, self._usage.continued()
        return usage

    def tokens(self) -> int:
        """Return the number of tokens of all responses in progress."""
        return sum(map(self._tokens, self._running))

    def _add(self, number: int, request: Request, sampling: Sampling) -> None:
        from vllm import SamplingParams
        from vllm.inputs import tokens_input
        from vllm.platforms import current_platform
        from vllm.sampling_params import RequestOutputKind, StructuredOutputsParams

        if request.grammar and not self._grammars:
            self._grammars = Grammars(self._core.structured_output_manager, waits=current_platform.is_cpu())
        vocabulary = self.llm.llm_engine.model_config.get_vocab_size()
        ranked = min(listed_tokens(sampling.top_k), vocabulary) if sampling.keeps_support else 0
        params = SamplingParams(
            temperature=sampling.temperature,
            top_p=sampling.top_p,
            top_k=sampling.top_k,
            max_tokens=sampling.max_tokens,
            seed=request.seed,
            logprobs=ranked,
            stop=list(sampling.stop),
            stop_token_ids=[] if sampling.ignore_eos else list(self.ends),
            ignore_eos=sampling.ignore_eos,
            include_stop_str_in_output=True,
            detokenize=bool(sampling.stop),
            skip_special_tokens=not sampling.stop,  # the stop texts may include special tokens
            output_kind=RequestOutputKind.FINAL_ONLY,
            routed_experts_prompt_start=request.routes_from,
            structured_outputs=StructuredOutputsParams(**request.grammar.parameters) if request.grammar else None,
            skip_clone=True,  # no other request uses it; vLLM's deep copy takes longer than a token of a small model
        )
        assert self._images or not request.images, "this engine has no vision encoder"
        prompt = self._images(request) if self._images and request.images else tokens_input(request.prompt_ids)
        internal = self.llm.llm_engine.add_request(str(number), prompt, params, lora_request=self._adapter)
        state = self.llm.llm_engine.output_processor.request_states[internal]
        self._logprobs[number] = _keep_bare_logprobs(state, TokenLogprobs(ranked))
        self._scheduled[number] = self._core.scheduler.requests[internal], request
        if request.grammar and self._grammars:
            self._grammars.add(self._scheduled[number][0], request.grammar)
        assert self.version is not None
        self._running[number] = [(0, self.version)]

    def _new_image_tokens(self, request: Request) -> int:
        """Return the tokens of the request's images that no response in progress has."""
        if not (self._images and request.images):
            return 0
        new = set(request.images).difference(*(other.images for _, other in self._scheduled.values()))
        return sum(map(self._images.tokens, new))

    def _count_interruptions(self) -> None:
        self._interruptions.update(request.request_id for request in self._core.scheduler.running)

    def _holds(self, number: int) -> bool:
        """Whether this response keeps an update waiting."""
        assert self.update
        patience = self.update.patience
        return patience is None or self._tokens(number) - self._running[number][-1][0] < patience

    def _tokens(self, number: int) -> int:
        """Return the number of tokens so far of a response in progress."""
        processor: Any = self.llm.llm_engine.output_processor
        (internal,) = processor.external_req_ids[str(number)]
        return processor.request_states[internal].detokenizer.num_output_tokens()

    def _response(self, output: Any) -> Response:
        completion = output.outputs[0]
        count = len(completion.token_ids)
        versions = np.empty(count, np.int32)
        for first, version in self._running.pop(int(output.request_id)):
            versions[first:] = version
        scheduled, request = self._scheduled.pop(int(output.request_id))
        self._usage.preemptions += scheduled.num_preemptions - self._interruptions.pop(scheduled.request_id, 0)
        self._usage.prompt_tokens += len(request.prompt_ids)
        self._usage.cached_tokens += output.num_cached_tokens or 0
        if self.cache_tokens:  # it keeps whole blocks
            kept = request.history - request.history % self._core.scheduler.block_size
            self._usage.recomputed_tokens += max(kept - (output.num_cached_tokens or 0), 0)
        for accepted, steps in enumerate(getattr(scheduled.spec_decode_metrics, "histogram", ())):
            self._usage.drafts += steps
            self._usage.accepted += steps * accepted
        masks = self._grammars.take(scheduled, count) if self._grammars else {}
        if request.grammar and completion.finish_reason == "error":  # vLLM has logged why it can't apply the grammar
            del self._logprobs[int(output.request_id)]
            return Response(versions[:0], np.zeros(0, np.float32), "error", versions[:0])
        return Response(
            **masks,
            token_ids=np.array(completion.token_ids, dtype=np.int32),
            **self._logprobs.pop(int(output.request_id)).arrays(count),
            finish_reason=completion.finish_reason,
            weight_versions=versions,
            routes=routes_of(request, completion) if self._captures_routes and request.due != FIRST else None,
        )


def _keep_bare_logprobs(state: Any, kept: TokenLogprobs) -> TokenLogprobs:
    """Have the LogprobsProcessor in vLLM's state of a request pass its arrays on. By itself it makes an object of
    every listed token, and with stop strings it decodes each a second time."""
    processor = state.logprobs_processor
    bare = _bare_processor()(**{field.name: getattr(processor, field.name) for field in fields(processor)})
    bare.kept = kept
    patch(state, "RequestState.logprobs_processor", bare)
    return kept


@cache
def _bare_processor() -> Any:
    from vllm.v1.engine.logprobs import LogprobsProcessor

    expect("LogprobsProcessor._update_sample_logprobs")

    class BareLogprobsProcessor(LogprobsProcessor):
        kept: TokenLogprobs

        def _update_sample_logprobs(self, logprobs_lists: Any) -> None:
            self.kept.add(logprobs_lists.logprob_token_ids, logprobs_lists.logprobs)

    return BareLogprobsProcessor


def routes_of(request: Request, completion: Any) -> np.ndarray:
    """Return the experts of each token that the engine has run. Raises RuntimeError if they don't match the tokens."""
    routes, tokens = completion.routed_experts, len(request.prompt_ids) + len(completion.token_ids) - 1
    if (found := 0 if routes is None else len(routes)) != tokens - request.routes_from:
        raise RuntimeError(f"vLLM returned the routed experts of {found} tokens, not {tokens - request.routes_from}")
    return routes


def follow(options: dict[str, Any]) -> None:
    """Run this node's workers of a multi-node engine, which its leader commands. Raises RuntimeError when one ends."""
    from vllm import EngineArgs
    from vllm.usage.usage_lib import UsageContext
    from vllm.v1.executor.multiproc_executor import MultiprocExecutor

    use_scratch()
    config = EngineArgs(**release_options() | options).create_engine_config(UsageContext.LLM_CLASS, headless=True)
    MultiprocExecutor(config, monitor_workers=False).start_worker_monitor(inline=True)
    raise RuntimeError("a vLLM worker has ended")


def listen_at(address: str) -> None:
    """Have vLLM and gloo use this address of the node; by themselves they may pick one that other nodes can't reach."""
    os.environ["VLLM_HOST_IP"] = address
    for interface, addresses in psutil.net_if_addrs().items():
        if any(one.address == address for one in addresses):
            os.environ.setdefault("GLOO_SOCKET_IFNAME", interface)


def told(error: Exception) -> str:
    return f"{type(error).__name__}: {error}"
