"""The sizes of Qwen4's n-gram embeddings. storage/ngram_table.py reads the table."""

from dataclasses import dataclass
from typing import Any

from megarl.models.keys import check_sizes
from megarl.types import UserError

SIZES = (
    "ple_embed_dim",
    "ple_conv_kernel_size",
    "heads_per_ngram",
    "ngram_vocab_size_base",
    "make_ngram_vocab_size_divisible_by",
)
NGRAM_KEYS = (*SIZES, "ple_layer_ids", "ngram_size")


@dataclass(frozen=True)
class Ngrams:
    """Each head hashes a token's last 2, 3, ... `longest` tokens to a row of its own part of the table."""

    layer: int  # that adds them to the residual streams, from 0
    longest: int  # tokens of an n-gram; also the dilation of the layer's convolution
    heads: int  # of all lengths together
    features: int  # of all heads together
    rows: int  # of the table
    taps: int  # of the convolution
    boundary: int  # the token behind which no n-gram looks, and which stands for those before a context

    @classmethod
    def read(cls, hf_config: Any) -> Ngrams:
        from sympy import nextprime

        check_sizes(hf_config, SIZES)
        if len(hf_config.ple_layer_ids) != 1:
            raise UserError(f"config.json: ple_layer_ids={hf_config.ple_layer_ids} is not supported; only one layer")
        heads = (hf_config.ngram_size - 1) * hf_config.heads_per_ngram
        rows, prime = 0, hf_config.ngram_vocab_size_base - 1
        for _ in range(heads):
            prime = int(nextprime(prime))
            rows += prime
        ends = hf_config.eos_token_id
        return cls(
            layer=hf_config.ple_layer_ids[0] - 1,
            longest=hf_config.ngram_size,
            heads=heads,
            features=hf_config.ple_embed_dim,
            rows=rows + -rows % hf_config.make_ngram_vocab_size_divisible_by,
            taps=hf_config.ple_conv_kernel_size,
            boundary=ends[0] if isinstance(ends, list) else ends,
        )

    @property
    def row_features(self) -> int:
        return self.features // self.heads

    @property
    def table_bytes(self) -> int:
        """In bf16, as published."""
        return 2 * self.rows * self.row_features
