"""Has a vLLM worker read Qwen4's n-gram table from the model's files, as the learner does.

With `disk_offload`, vLLM allocates no table, and asks the host for each step's rows. Dummy weights leave it without the
files, and its own reader would make a system call for every row.
"""

from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from megarl.models.ngrams import Ngrams
from megarl.models.storage.ngram_table import NgramTable
from megarl.runtime.libraries.patches import original, patch


def connect_table(model: nn.Module, model_config: Any) -> None:
    """Do nothing for a model without such a table."""
    for name, module in model.named_modules():
        if name.endswith(".ple.ple_embedding"):
            table = NgramTable(Path(model_config.model), Ngrams.read(model_config.hf_text_config))
            table.read_ahead()
            hashing: Any = module
            hashing.load_weights(table.hash.items())
            embedding = hashing.ngram_embedding
            _, staged = original(embedding, "Qwen4ExpPLEHostStagedEmbedding._planes")["weight"]
            patch(embedding, "Qwen4ExpPLEDiskOffloadEmbedding._gather_host_rows", partial(_gather, table, staged))


def _gather(table: NgramTable, staged: Tensor, ids: Tensor) -> None:
    staged[: len(ids)].copy_(table.rows(ids))


def restore_offsets(model_state: Any) -> None:
    """Sleep discards the offsets at which vLLM finds the tokens before a step's: they are no buffer of the model."""
    if getattr(model_state, "uses_ngram_embedding", False):
        offsets = original(model_state, "Qwen4ExpModelState.ngram_context_offsets")
        torch.arange(-len(offsets), 0, out=offsets)
