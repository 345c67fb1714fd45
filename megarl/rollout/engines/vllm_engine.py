"""Drives vLLM inside an engine's process: generation steps, the weight version of each token, and sleep."""

import math
import os
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict
from heapq import heappop, heappush
from typing import Any

import numpy as np
import torch

from megarl.models.weights import Manifest
from megarl.rollout.engines.adapters import ADAPTER_ID
from megarl.rollout.engines.latent_attention import expect_latent_attention
from megarl.rollout.engines.logprobs import logprobs_for
from megarl.rollout.engines.messages import NO_STEP, Refused, Request, Response, Sampling, StartUpdate
from megarl.rollout.engines.usage import Usage
from megarl.rollout.engines.vllm_grammars import Grammars
from megarl.rollout.engines.vllm_images import ImageInputs
from megarl.rollout.engines.vllm_outputs import Generated, StepOutputs
from megarl.rollout.engines.vllm_process import (
    import_vllm,
    tokenizer_options,
    use_scratch,
)
from megarl.rollout.engines.vllm_releases import release_options
from megarl.rollout.weight_sync.transfer import DamagedWeights, SyncFailure, WeightTransferError, listed
from megarl.runtime.phases import phase

FULL_CACHE = 0.9  # if this fraction of the KV cache is in use, waiting requests are assumed to wait for cache space
# On a CPU, the vision encoder takes seconds per image, so a step with a batch of images would look like a hang. A step
# therefore takes no further image once its new images have this many tokens.
CPU_IMAGE_TOKENS = 256
# A waiting request: (training step, request number, request, sampling). A heap of these is in starting order.
Waiting = tuple[int, int, Request, Sampling]


class Engine:
    """Wraps vLLM's LLM with a queue of waiting requests, and tracks the weight version that sampled each token.

    The trainer calls some methods by name, through the message `CallEngine`.
    """

    def __init__(self, options: dict[str, Any], ends: Sequence[int], manifest: Manifest) -> None:
        """Build vllm.LLM from `options`, and prepare its workers for syncs of the tensors in `manifest`.

        `ends` are the ids of further tokens that end a response. The engine serves nothing before its first sync.
        """
        expect_latent_attention(options)
        import_vllm()
        use_scratch()
        from vllm import LLM, EngineArgs
        from vllm.lora.request import LoRARequest
        from vllm.platforms import current_platform

        if current_platform.is_cpu():
            os.environ.pop("VLLM_CPU_KVCACHE_SPACE", None)  # this variable would override kv_cache_memory_bytes
            torch.set_num_threads(int(os.environ.get("OMP_NUM_THREADS", "1")))  # a fork inherits its parent's count
        options = release_options() | options
        EngineArgs(**options)  # refuses unknown keys of nested options, which LLM would drop silently
        self.llm = LLM(**options, **tokenizer_options(options["model"]))
        self._core: Any = self.llm.llm_engine.engine_core.engine_core  # type: ignore[attr-defined]  # in this process
        self._usage = Usage(cache_bytes=max(int(self._core.available_gpu_memory_for_kv_cache), 0))
        kv_cache = self._core.vllm_config.cache_config
        # The capacity of the prefix cache in tokens; 0 without prefix caching.
        self.cache_tokens: int = (kv_cache.kv_cache_size_tokens or 0) if kv_cache.enable_prefix_caching else 0
        # By request number, for each response in progress: vLLM's request and megarl's request.
        self._scheduled: dict[int, tuple[Any, Request]] = {}
        self._outputs = StepOutputs(self.llm.llm_engine.output_processor)
        # By vLLM's request id: interruptions by weight syncs and sleep, which vLLM counts as preemptions.
        self._interruptions = Counter[str]()
        self.llm.collective_rpc("prepare_sync", args=(asdict(manifest),))
        # Every sync registers the adapter. If vLLM ever lost the adapter, loading it from os.devnull would fail.
        self._adapter = LoRARequest("policy", ADAPTER_ID, os.devnull) if manifest.adapted else None
        self._images = ImageInputs(self.llm, options) if "mm_processor_kwargs" in options else None
        self._image_tokens = CPU_IMAGE_TOKENS if current_platform.is_cpu() else math.inf  # the limit for one step
        self._grammars: Grammars | None = None  # created for the first request that has a grammar
        self._captures_routes = options.get("enable_return_routed_experts", False)
        self.slots = options["max_num_seqs"]
        self.ends = ends
        # The version of the weights being served. None without valid weights, as during or after a failed update.
        self.version: int | None = None
        self.update: StartUpdate | None = None  # the weight update that is requested and not finished yet
        self._update_is_received = False  # whether all workers have received all slices of that update
        self.busy = 0.0  # seconds spent generating
        self._asleep: set[str] = set()  # vLLM's tags of the memory that it has freed
        self._waiting: list[Waiting] = []
        # By request number, for each response in progress: (index of the first token, weight version) for each
        # version that the response is sampled with.
        self._running: dict[int, list[tuple[int, int]]] = {}

    @property
    def can_step(self) -> bool:
        """Whether the engine is awake, has valid weights, and has a response in progress or a request to start.

        Waiting requests don't count while a weight update is pending.
        """
        is_serving = self.version is not None and not self._asleep
        return is_serving and bool(self._running or (self._waiting and not self.update))

    @property
    def can_update(self) -> bool:
        """Whether a weight update is pending, the old weights are still served, and no response delays the update."""
        return self.update is not None and self.version is not None and not any(map(self._delays_update, self._running))

    def start_update(self) -> None:
        """Begin the pending weight update: stop serving until `finish_update`. No batch may be in flight."""
        assert self.update and not self._core.batch_queue, "a token in flight would get the wrong weight version"
        self.version = None
        self._update_is_received = False

    def call_workers(self, method: str, arguments: list[Any] | None = None) -> list[Any]:
        """Call the weight-sync method of this name on every vLLM worker, and return each worker's result.

        `arguments` has one argument per worker. A successful "receive" marks the pending update as received. Raises
        WeightTransferError if a worker fails.
        """
        results: list[Any] = self.llm.collective_rpc("call_sync", args=(method, arguments))
        for worker, result in enumerate(results):
            if isinstance(result, SyncFailure):
                raise result.error.prefixed(f"worker {worker}:")
        if method == "receive":
            self._update_is_received = True
        return results

    def finish_update(self, update: int, version: int) -> None:
        """Start serving the weights of sync number `update` as `version`, once their checksums match the learner's.

        The prefix cache is reset, and responses in progress continue with the new weights. Raises WeightTransferError
        if the workers have not received that sync.
        """
        if not (self.update and self.update.update == update and self._update_is_received):
            raise WeightTransferError(f"the engine has not received the weights of sync {update}")
        self._count_interruptions()
        # Recompute running responses, or their next tokens would come from keys and values of the old weights.
        self.llm.llm_engine.reset_prefix_cache(reset_running_requests=True)
        for number, changes in self._running.items():
            tokens = self._tokens(number)
            last_change, _ = changes[-1]
            if tokens > last_change:
                changes.append((tokens, version))
            else:  # the previous version has sampled none of this response's tokens
                changes[-1] = (tokens, version)
        self.version = version
        self.update = None

    def settle(self) -> list[tuple[int, Response]]:
        """Finish the batches that vLLM's async scheduling has in flight, without scheduling new ones.

        Return (request number, response) for each response that finishes. Call this before weights or caches change:
        afterwards every sampled token has arrived, so its weight version is known.
        """
        finished: list[tuple[int, Response]] = []
        if self._core.batch_queue:
            self._core.pause_scheduler(mode="keep", clear_cache=False)
            while self._core.batch_queue:
                finished += self.step()
            self._core.resume_scheduler()
        return finished

    def verify_weights(self) -> None:
        """Stop serving and raise DamagedWeights if any weight differs from the checksum taken after its sync."""
        names_by_worker = self.call_workers("damaged")
        damaged = [f"{name} (worker {worker})" for worker, names in enumerate(names_by_worker) for name in names]
        if damaged:
            self.version = None
            raise DamagedWeights(f"weights have changed since they were synced: {listed(damaged)}")

    def sleep(self, keeps_responses: bool = False) -> None:
        """Free the engine's GPU memory, which discards its weights and its KV cache.

        With `keeps_responses`, unfinished responses stay on the host and are prefilled again after `wake`. Without it,
        unfinished requests raise RuntimeError.
        """
        if (self._running or self._waiting) and not keeps_responses:
            raise RuntimeError("the engine can't sleep while responses are being generated")
        if "weights" not in self._asleep:
            self.version = None
            self._count_interruptions()
            self.llm.collective_rpc("discard_weights_on_cpu")
            self.llm.sleep(level=2, mode="keep")
            self._asleep = {"weights", "kv_cache"}

    def wake(self, for_weights: bool = False) -> None:
        """Reallocate the GPU memory that `sleep` freed; with `for_weights`, only the memory for the weights."""
        tags = {"weights"} if for_weights else self._asleep
        wanted = self._asleep & tags
        if wanted:
            self.llm.wake_up(tags=sorted(wanted))
            self._asleep -= wanted

    def profile(self, on: bool) -> None:
        """Start recording a profiler trace of the engine if `on`, or else stop and write the trace."""
        if on:
            self.llm.start_profile()
        else:
            self.llm.stop_profile()

    def submit(self, requests: list[tuple[int, Request]], sampling: Sampling, fresh: bool = True) -> None:
        """Add (request number, request) pairs to the waiting queue, from which `begin` starts them.

        With `fresh`, an idle engine first empties its prefix cache and its image encoder's cache, so that results
        don't depend on earlier requests.
        """
        if fresh and not self._running and not self._waiting and self.version is not None:
            self.settle()
            self.llm.reset_prefix_cache()
            if self._images:  # otherwise a result's rounding would depend on the batch of an earlier step
                self.llm.llm_engine.reset_encoder_cache()
        for number, request in requests:
            heappush(self._waiting, (request.step, number, request, sampling))

    def abort(self, numbers: set[int]) -> None:
        """Drop the requests with these numbers, whether they are running or waiting. Unknown numbers are ignored."""
        running = numbers & self._running.keys()
        self.llm.llm_engine.abort_request([str(number) for number in running])
        for number in running:
            del self._running[number]
            scheduled, _ = self._scheduled.pop(number)
            self._outputs.remove(scheduled.request_id)
            del self._interruptions[scheduled.request_id]
            if self._grammars:
                self._grammars.take(scheduled)
        self._waiting = sorted(waiting for waiting in self._waiting if waiting[1] not in numbers)

    def begin(self) -> list[Refused]:
        """Start waiting requests in vLLM, earliest training step first, and return those that vLLM refuses.

        This stops when all slots are taken or the step's limit on image tokens is reached. No request starts while a
        weight update is pending.
        """
        refused = []
        step_image_tokens = 0
        while self._waiting and not self.update and len(self._running) < self.slots:
            _, _, next_request, _ = self._waiting[0]
            if new_image_tokens := self._new_image_tokens(next_request):
                if step_image_tokens >= self._image_tokens:
                    break
                step_image_tokens += new_image_tokens
            _, number, request, sampling = heappop(self._waiting)
            try:
                self._add(number, request, sampling)
            except Exception as error:  # the error concerns only this request, and says what is wrong with it
                refused.append(Refused(number, describe_error(error)))
        return refused

    def step(self) -> list[tuple[int, Response]]:
        """Run one vLLM step and record its usage. Return (request number, response) for each finished response."""
        with phase("generation") as generation:
            outputs: list[Any] = [output for output in self.llm.llm_engine.step() if output.finished]
            finished = [(int(output.request_id), self._response(output)) for output in outputs]
        self.busy += generation.seconds
        usage = self._usage
        scheduler = self._core.scheduler
        cache_fraction = scheduler.kv_cache_manager.usage
        usage.seconds += generation.seconds
        usage.filled_seconds += cache_fraction * generation.seconds
        usage.peak = max(usage.peak, cache_fraction)
        # get_request_counts returns the numbers of running and of waiting requests.
        usage.is_full = cache_fraction >= FULL_CACHE and scheduler.get_request_counts()[1] > 0
        return finished

    def take_usage(self) -> Usage:
        """Return the engine's KV cache usage since the last call, and reset the counters."""
        usage, self._usage = self._usage, self._usage.continued()
        return usage

    def tokens(self) -> int:
        """Return the total number of tokens generated so far for all responses in progress."""
        return sum(map(self._tokens, self._running))

    def _add(self, number: int, request: Request, sampling: Sampling) -> None:
        """Add one request to vLLM's scheduler, and start tracking its log-probs, grammar masks and weight versions."""
        from vllm import SamplingParams
        from vllm.inputs import tokens_input
        from vllm.platforms import current_platform
        from vllm.sampling_params import RequestOutputKind, StructuredOutputsParams

        if request.grammar and not self._grammars:
            self._grammars = Grammars(self._core.structured_output_manager, waits=current_platform.is_cpu())
        vocabulary_size = self.llm.llm_engine.model_config.get_vocab_size()
        logprobs = logprobs_for(sampling, vocabulary_size)
        params = SamplingParams(
            temperature=sampling.temperature,
            top_p=sampling.top_p,
            top_k=sampling.top_k,
            max_tokens=sampling.max_tokens,
            seed=request.seed,
            logprobs=logprobs.columns,
            stop=list(sampling.stop),
            stop_token_ids=[] if sampling.ignore_eos else list(self.ends),
            ignore_eos=sampling.ignore_eos,
            include_stop_str_in_output=True,
            detokenize=bool(sampling.stop),
            skip_special_tokens=not sampling.stop,  # the stop texts may include special tokens
            output_kind=RequestOutputKind.FINAL_ONLY,
            routed_experts_prompt_start=request.routes_from,
            structured_outputs=StructuredOutputsParams(**request.grammar.parameters) if request.grammar else None,
            skip_clone=True,  # these params aren't shared, and vLLM's deep copy takes longer than a small model's token
        )
        assert self._images or not request.images, "this engine has no vision encoder"
        prompt = self._images(request) if self._images and request.images else tokens_input(request.prompt_ids)
        # Whatever can refuse the request comes first: once vLLM has it, the engine must track it.
        reasoner = self._grammars.new_reasoner(request.grammar) if request.grammar and self._grammars else None
        internal_id = self.llm.llm_engine.add_request(str(number), prompt, params, lora_request=self._adapter)
        is_processed_by_token = bool(sampling.stop) or self._captures_routes
        self._outputs.add(internal_id, Generated(logprobs, is_processed_by_token))
        scheduled = self._core.scheduler.requests[internal_id]
        self._scheduled[number] = scheduled, request
        if request.grammar and self._grammars:
            self._grammars.add(scheduled, reasoner)
        assert self.version is not None
        self._running[number] = [(0, self.version)]

    def _new_image_tokens(self, request: Request) -> int:
        """Return the number of tokens in the request's images, without images that a running request also has."""
        if not (self._images and request.images):
            return 0
        new_images = set(request.images).difference(*(running.images for _, running in self._scheduled.values()))
        return sum(map(self._images.tokens, new_images))

    def _count_interruptions(self) -> None:
        """Count an interruption by a sync or sleep for each running request, to be left out of its preemptions."""
        self._interruptions.update(request.request_id for request in self._core.scheduler.running)

    def _delays_update(self, number: int) -> bool:
        """Return whether the pending weight update must still wait for this response in progress.

        The update waits until the response has `patience` tokens from the current weights. With a `patience` of None,
        it waits until the response finishes.
        """
        assert self.update
        patience = self.update.patience
        if patience is None:
            return True
        last_change, _ = self._running[number][-1]
        return self._tokens(number) - last_change < patience

    def _tokens(self, number: int) -> int:
        """Return the number of tokens generated so far for the response in progress with this request number."""
        scheduled, _ = self._scheduled[number]
        return self._outputs.tokens(scheduled.request_id)

    def _response(self, output: Any) -> Response:
        """Convert vLLM's output for a finished request to a Response, record its usage, and stop tracking the request.

        If vLLM could not apply the request's grammar, the Response is empty and has the finish reason "error".
        """
        number = int(output.request_id)
        completion = output.outputs[0]
        scheduled, request = self._scheduled.pop(number)
        generated = self._outputs.remove(scheduled.request_id)
        # vLLM has dropped the drafts that were accepted after a stop string.
        token_ids = completion.token_ids if generated.is_processed_by_token else generated.token_ids
        token_count = len(token_ids)
        versions = np.empty(token_count, np.int32)
        for first_token, version in self._running.pop(number):
            versions[first_token:] = version
        self._record_usage(output, scheduled, request)
        masks = self._grammars.take(scheduled, token_count) if self._grammars else {}
        if request.grammar and completion.finish_reason == "error":  # vLLM has logged why it can't apply the grammar
            return Response(versions[:0], np.zeros(0, np.float32), "error", versions[:0])
        return Response(
            **masks,
            token_ids=np.array(token_ids, dtype=np.int32),
            **generated.logprobs.arrays(token_count),
            finish_reason=completion.finish_reason,
            weight_versions=versions,
            routes=routed_experts_of(request, completion)
            if self._captures_routes and request.step != NO_STEP
            else None,
        )

    def _record_usage(self, output: Any, scheduled: Any, request: Request) -> None:
        """Add a finished request's preemptions, prefix cache hits and speculative drafts to the engine's usage.

        `output` and `scheduled` are vLLM's output and vLLM's request. The request's count of interruptions is removed.
        """
        self._usage.preemptions += scheduled.num_preemptions - self._interruptions.pop(scheduled.request_id, 0)
        self._usage.prompt_tokens += len(request.prompt_ids)
        self._usage.cached_tokens += output.num_cached_tokens or 0
        if self.cache_tokens:
            # The prefix cache keeps only whole blocks.
            cacheable_tokens = request.history - request.history % self._core.scheduler.block_size
            self._usage.recomputed_tokens += max(cacheable_tokens - (output.num_cached_tokens or 0), 0)
        for accepted, steps in enumerate(getattr(scheduled.spec_decode_metrics, "histogram", ())):
            self._usage.drafts += steps
            self._usage.accepted += steps * accepted


def routed_experts_of(request: Request, completion: Any) -> np.ndarray:
    """Return the MoE experts that vLLM routed each token to, as [tokens, layers, experts per token].

    The tokens are those of the prompt from `request.routes_from` on, and those of the response except its last, which
    the model has not run. Raises RuntimeError if vLLM returned routes for another number of tokens.
    """
    routes = completion.routed_experts
    expected_tokens = len(request.prompt_ids) + len(completion.token_ids) - 1 - request.routes_from
    routed_tokens = 0 if routes is None else len(routes)
    if routed_tokens != expected_tokens:
        raise RuntimeError(f"vLLM returned the routed experts of {routed_tokens} tokens, not {expected_tokens}")
    return routes


def describe_error(error: Exception) -> str:
    """Return the exception as text: the name of its type, a colon, and its message."""
    return f"{type(error).__name__}: {error}"
