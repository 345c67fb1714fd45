"""An engine's log-probs at the start and at the end of 16,384 tokens, against transformers."""

from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from gpu.long import MODEL, TOKENS, TOY_TOKENS, by_transformers, report_error
from gpu.models import make_config, random_model
from gpu.report import Report
from megarl.models.family import architecture, read_hf_config
from megarl.models.storage.hugging_face import HuggingFaceFiles
from megarl.models.weights import manifest
from megarl.rollout.engines.messages import Request, Response, Sampling
from megarl.rollout.engines.pool import RolloutPool

COMPARED = 64  # tokens that it samples at each end


def run(report: Report) -> None:
    with report.attempt("engine"):
        folder, longest = random_model(MODEL, report.folder), (TOY_TOKENS if report.toy else TOKENS) - COMPARED
        vocabulary = architecture(read_hf_config(folder)).vocab_size
        ids = torch.randint(2, vocabulary, (longest,), generator=torch.Generator().manual_seed(0))
        prompts = {"early": ids[:4], "late": ids}
        config = make_config(folder, "bf16", longest, COMPARED, learner={"micro_batch_tokens": longest + COMPARED})
        responses = sample(report, config, [*prompts.values()])
        for (end, prompt), response in zip(prompts.items(), responses, strict=True):
            sequence = torch.cat([prompt, torch.from_numpy(response.token_ids)])
            expected = (logprobs[len(prompt) - 1 :] for logprobs in by_transformers(folder, sequence))
            report_error(report, f"engine: {end} tokens", torch.from_numpy(response.logprobs), *expected)


def sample(report: Report, config: Any, prompts: list[Tensor]) -> list[Response]:
    """Return a response of full length to each prompt, from a new engine with the weights of model.path."""
    rollout = config.rollout.model_copy(update={"enforce_eager": True, "max_sequences": len(prompts)})
    config, folder = config.model_copy(update={"rollout": rollout}), Path(config.model.path)
    arch, sampling = (
        architecture(read_hf_config(folder)),
        Sampling(1.0, 1.0, 0, rollout.max_response_tokens, ignore_eos=True),
    )
    with RolloutPool(config, report.folder / f"engine_{folder.name}", manifest(arch)) as pool:
        pool.update_weights(HuggingFaceFiles(folder).tensors(arch), version=0)
        return pool.run(pool.generate([Request(ids.tolist(), seed) for seed, ids in enumerate(prompts)], sampling))
