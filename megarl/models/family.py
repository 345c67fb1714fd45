"""Read a Hugging Face folder's configuration into an `Architecture`, and say which parallel layouts it allows."""

from __future__ import annotations

import math
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from torch import Tensor

from megarl.models import gemma3, glm4_moe, gpt_oss, llama, mistral, qwen2, qwen3, qwen3_moe
from megarl.models.keys import Experts, check_keys, check_rope, check_sizes, check_values
from megarl.models.weight_files import has_own_head
from megarl.runtime.files import read_json, refuse_broken_links
from megarl.types import UserError

MODULES = (llama, mistral, qwen2, qwen3, qwen3_moe, glm4_moe, gpt_oss, gemma3)
FAMILIES = {module.FAMILY.model_type: module.FAMILY for module in MODULES}


@dataclass(frozen=True)
class Architecture:
    """A decoder with rotary positions, RMSNorm, grouped queries, and a gated MLP or experts in each layer."""

    num_layers: int
    hidden_size: int
    ffn_hidden_size: int
    num_attention_heads: int
    num_query_groups: int
    head_dim: int
    vocab_size: int
    max_position_embeddings: int
    norm_eps: float
    qkv_bias: bool
    qk_norm: bool
    tied_embeddings: bool
    experts: Experts | None = None
    draft_layers: int = 0  # extra layers at the end that guess further tokens: neither read nor written
    sinks: bool = False  # each head has an extra logit that belongs to no token; the linear layers have biases
    window: int | None = None  # tokens that the `windowed` layers see
    windowed: tuple[bool, ...] = ()  # for each layer; empty: all layers see every token
    gemma: bool = False  # GELU, norms also behind attention and MLP, norm weights as offsets from 1, scaled embeddings

    @property
    def fits_transformer_engine(self) -> bool:
        """Whether Transformer Engine can run it: not with Gemma's norms and positions, nor with sinks and packing."""
        return not self.gemma and not self.sinks

    def has_experts(self, layer: int) -> bool:
        return self.experts is not None and layer >= self.experts.first_layer

    def padded_vocab_size(self, tensor_model_parallel_size: int) -> int:
        return -(-self.vocab_size // tensor_model_parallel_size) * tensor_model_parallel_size

    def check_layout(
        self,
        tensor_model_parallel_size: int,
        pipeline_model_parallel_size: int,
        expert_model_parallel_size: int = 1,
        virtual_pipeline_model_parallel_size: int = 1,
    ) -> None:
        """Raises UserError, naming the sizes that this model allows, if a parallel size doesn't divide it."""
        tp, pp, ep = tensor_model_parallel_size, pipeline_model_parallel_size, expert_model_parallel_size
        if self.sinks and tp > 1:
            raise UserError(
                f"learner.tensor_model_parallel_size={tp}, but Megatron can't shard this model's experts, which have "
                "biases; use 1, and learner.expert_model_parallel_size"
            )
        chunks = virtual_pipeline_model_parallel_size
        widths = {self.experts.ffn_hidden_size, self.experts.shared_ffn_hidden_size} if self.experts else set()
        widths |= set() if self.has_experts(0) else {self.ffn_hidden_size}
        features = math.gcd(*widths)
        common = math.gcd(self.num_attention_heads, self.num_query_groups, features)
        if common % tp:
            raise UserError(
                f"learner.tensor_model_parallel_size={tp} does not divide this model's {self.num_attention_heads} "
                f"query heads, {self.num_query_groups} key-value heads and {features} MLP features; "
                f"it allows {_listed(_divisors(common))}"
            )
        if self.num_layers < pp * chunks:
            times = f" x virtual_pipeline_model_parallel_size={chunks}" * (chunks > 1)
            raise UserError(
                f"learner.pipeline_model_parallel_size={pp}{times} is more than this model's {self.num_layers} layers; "
                "use at most that"
            )
        count = self.experts.count if self.experts else 1
        if count % ep:
            raise UserError(
                f"learner.expert_model_parallel_size={ep} does not divide this model's {count} experts; "
                f"it allows {_listed(_divisors(count))}"
                if self.experts
                else f"learner.expert_model_parallel_size={ep}, but this model has no experts; use 1"
            )


def layers_of_stages(layers: int, stages: int) -> list[int]:
    """Return the number of layers of each pipeline stage, as equal as possible.

    Stages in the middle get a layer more than others, for the first has the embedding and the last the output layer.
    """
    fewest, more = divmod(layers, stages)
    outwards = sorted(range(stages), key=lambda stage: (abs(2 * stage - stages + 1), stage))
    return [fewest + (stage in outwards[:more]) for stage in range(stages)]


def read_hf_config(path: str | Path) -> Any:
    """Return the transformers configuration of a Hugging Face folder.

    Raises UserError if there is none, or if it has a key that would be ignored.
    """
    from transformers import AutoConfig

    folder = Path(path)
    if not folder.is_dir():
        is_name = len(folder.parts) == 2 and folder.parts[0] != "models" and not folder.parent.exists()  # a hub name
        get = f"; hf download {path} --local-dir models/{folder.name} gets it" if is_name else ""
        raise UserError(
            f"model.path={path} is not a folder; expected a Hugging Face model folder (config.json, *.safetensors){get}"
        )
    refuse_broken_links(folder)
    if not (folder / "config.json").is_file():
        raise UserError(f"model.path={path} has no config.json; expected a Hugging Face model folder")
    try:
        keys = read_json(folder / "config.json")
        if keys.get("auto_map"):
            raise UserError(
                "auto_map asks for remote code, which is never run; remove it where transformers' own class fits"
            )
        corrections = config_corrections(folder)
        keys |= corrections
        hf_config = AutoConfig.from_pretrained(folder, local_files_only=True, trust_remote_code=False, **corrections)
    except Exception as error:  # transformers raises a different type for each kind of bad value
        raise UserError(f"model.path={path}: config.json is not usable ({' '.join(str(error).split())})") from None
    if family := FAMILIES.get(hf_config.model_type):
        try:
            check_keys(keys, family)
        except UserError as error:
            raise UserError(f"model.path={path}: {error}") from None
    return hf_config


def config_corrections(path: str | Path) -> dict[str, Any]:
    """Return the values that transformers loads a folder with, where they are not those of its config.json.

    It loads a bare decoder, or a model of no named class, as a causal LM; and it unties an output layer that is stored
    with other values than the embedding.
    """
    from transformers import CONFIG_MAPPING

    keys, corrections = read_json(Path(path) / "config.json"), dict[str, Any]()
    if (family := FAMILIES.get(str(keys.get("model_type")))) is None:
        return corrections
    defaults = CONFIG_MAPPING[family.model_type]
    if keys.get("architectures") in (None, [], [defaults.__name__.removesuffix("Config") + "Model"]):
        corrections["architectures"] = [family.architecture]
    if keys.get("tie_word_embeddings", defaults().tie_word_embeddings) and has_own_head(Path(path)):
        corrections["tie_word_embeddings"] = False
    return corrections


def architecture(hf_config: Any) -> Architecture:
    """Return what megarl needs to know of a model. Raises UserError if no family here can represent it."""
    family = FAMILIES.get(hf_config.model_type)
    if family is None:
        raise UserError(
            f"config.json: model_type '{hf_config.model_type}' is not supported; supported: {', '.join(FAMILIES)}"
        )
    check_values(hf_config.to_diff_dict(), family)
    parameters = hf_config.rope_parameters or {}
    for own in parameters.values() if family.gemma else [parameters]:  # Gemma has some for each kind of layer
        check_rope(own, family)
    check_sizes(hf_config)
    heads, groups = hf_config.num_attention_heads, hf_config.num_key_value_heads or hf_config.num_attention_heads
    head_dim = getattr(hf_config, "head_dim", None) or hf_config.hidden_size // heads
    if heads % groups:
        raise UserError(f"config.json: num_key_value_heads={groups} does not divide num_attention_heads={heads}")
    if not family.own_head_dim and head_dim != hf_config.hidden_size // heads:
        raise UserError(
            f"config.json: this {hf_config.model_type} model's head_dim={head_dim} is not supported; only "
            f"hidden_size / num_attention_heads ({hf_config.hidden_size // heads})"
        )
    return Architecture(
        num_layers=hf_config.num_hidden_layers,
        hidden_size=hf_config.hidden_size,
        ffn_hidden_size=hf_config.intermediate_size,
        num_attention_heads=heads,
        num_query_groups=groups,
        head_dim=head_dim,
        vocab_size=hf_config.vocab_size,
        max_position_embeddings=hf_config.max_position_embeddings,
        norm_eps=hf_config.rms_norm_eps,
        qkv_bias=_says(hf_config, family.qkv_bias),
        qk_norm=_says(hf_config, family.qk_norm),
        tied_embeddings=bool(hf_config.tie_word_embeddings),
        experts=family.experts(hf_config) if family.experts else None,
        draft_layers=getattr(hf_config, "num_nextn_predict_layers", 0),
        sinks=family.sinks,
        window=hf_config.sliding_window if family.windows else None,
        windowed=tuple(kind == "sliding_attention" for kind in hf_config.layer_types) if family.windows else (),
        gemma=family.gemma,
    )


def _says(hf_config: Any, either: bool | str) -> bool:
    return bool(getattr(hf_config, either)) if isinstance(either, str) else either


def rotary(hf_config: Any) -> tuple[Tensor, float, Tensor | None]:
    """Return the rotary frequencies, f32[D/2], their factor, and the frequencies of layers with a window.

    All are as transformers computes them. The frequencies include any scaling, and are fewer if only the first
    dimensions of a head are rotated. Queries and keys are multiplied by the factor (YaRN, 2309.00071). Layers with a
    window may have no frequencies of their own: None.
    """
    if FAMILIES[hf_config.model_type].gemma:
        from transformers.models.gemma3.modeling_gemma3 import Gemma3RotaryEmbedding

        found: Any = Gemma3RotaryEmbedding(hf_config)  # has frequencies only for the kinds of layers in the model
        windowed: Any = getattr(found, "sliding_attention_inv_freq", None)
        full = getattr(found, "full_attention_inv_freq", windowed)
        return full, getattr(found, "full_attention_attention_scaling", 1.0), windowed
    from transformers.models.glm4_moe.modeling_glm4_moe import Glm4MoeRotaryEmbedding  # can rotate parts of heads

    found = Glm4MoeRotaryEmbedding(hf_config)
    return found.inv_freq.float(), found.attention_scaling, None


def _divisors(n: int) -> list[int]:
    return [d for d in range(1, n + 1) if n % d == 0]


def _listed(values: list[int]) -> str:
    words = [str(value) for value in values]
    return words[0] if len(words) == 1 else f"{', '.join(words[:-1])} or {words[-1]}"
