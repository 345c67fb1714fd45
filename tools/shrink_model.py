"""Make a small random model that allows the same layouts as a large one, to try a config on a CPU before it queues.

    python tools/shrink_model.py MODEL OUT [--layers 16]
    megarl train CONFIG model.path=OUT run.steps=2 learner.world_size=RANKS ...

MODEL is a Hugging Face folder, of which config.json is enough. The numbers of heads, key-value heads and experts and
the vocabulary stay; all other sizes shrink. OUT gets MODEL's tokenizer, if it has one. Of a multimodal MODEL, it is the
text model alone.
"""

import argparse
import json
import math
import sys
from pathlib import Path
from typing import Any

from megarl.models.family import FAMILIES, config_corrections, read_hf_config
from megarl.models.storage.hugging_face import copy_model_files
from megarl.models.wrappers import wrapper_of
from megarl.runtime.storage.outputs import new_folder
from megarl.types import UserError

HEAD = 32  # the smallest head size that vLLM serves on a CPU
FEATURES = {"intermediate_size": 256, "moe_intermediate_size": 64, "shared_expert_intermediate_size": 64}
FEATURES |= {"moe_shared_expert_intermediate_size": 64, "moe_latent_size": 32, "hidden_size_per_layer_input": 16}
FEATURES |= {"mamba_head_dim": 32, "ssm_state_size": 16, "global_head_dim": 2 * HEAD, "shared_intermediate_size": 256}
FEATURES |= {"linear_key_head_dim": 64, "linear_value_head_dim": 64}  # the smallest that it serves there


def shrunken(published: dict[str, Any], layers: int) -> dict[str, Any]:
    """The config.json of the small model."""
    heads = published["num_attention_heads"]
    free = FAMILIES[published["model_type"]].own_head_dim
    hidden = math.lcm(64, heads) if free else heads * HEAD  # transformers wants a multiple of the heads
    sizes = {"hidden_size": hidden, "num_hidden_layers": layers}
    sizes |= {name: size for name, size in FEATURES.items() if published.get(name)}
    if published.get("layer_types"):
        sizes["layer_types"] = published["layer_types"][:layers]
    if published["model_type"] == "qwen4_exp_text":
        sizes |= {"ngram_vocab_size_base": 1000, "split_ngram_parts": 1, "hc_lowrank": 16, "ple_embed_dim": 256}
    if published["model_type"] == "gemma4_text":
        sizes |= _gemma4_layers(published, layers)
    if published["model_type"] == "granitemoehybrid":  # transformers checks these against hidden_size, though unused
        sizes |= {"mamba_n_heads": heads, "mamba_d_head": "auto"}
    if published["model_type"] == "nemotron_h":
        pattern = "layers_block_type" if "layers_block_type" in published else "hybrid_override_pattern"
        sizes |= {pattern: _with_every_kind(published[pattern], layers), "head_dim": HEAD}
        sizes |= {"attention_head_dim": HEAD} if "attention_head_dim" in published else {}
    return published | sizes | ({"head_dim": HEAD} if free and "kv_lora_rank" not in published else {})


def _with_every_kind(pattern: str | list[str], layers: int) -> str | list[str]:
    """Return so many of the pattern's layers, in their order: the first of each kind, and the earliest others."""
    if layers < (kinds := len(set(pattern))):
        raise UserError(f"the model has {kinds} kinds of layers; use --layers {kinds} or more")
    firsts_first = sorted(range(len(pattern)), key=lambda index: pattern.index(pattern[index]) != index)
    kept = [pattern[index] for index in sorted(firsts_first[:layers])]
    return "".join(kept) if isinstance(pattern, str) else kept


def _gemma4_layers(published: dict[str, Any], layers: int) -> dict[str, Any]:
    """Return keys for so many layers, of which the last is global. At most the last two reuse keys and values."""
    kinds = [("full_attention", "sliding_attention")[(layers - 1 - i) % 2] for i in range(layers)]
    keys = {"layer_types": kinds, "num_kv_shared_layers": min(published.get("num_kv_shared_layers", 0), 2)}
    if of_global := next(iter((published.get("per_layer_config") or {}).values()), None):
        shape = of_global | {"head_dim": 2 * HEAD}
        keys["per_layer_config"] = {str(i): shape for i, kind in enumerate(kinds) if kind == "full_attention"}
    return keys


def write(model: Path, out: Path, layers: int) -> None:
    from transformers import AutoConfig, AutoModelForCausalLM

    heads = read_hf_config(model).num_attention_heads  # refuses what megarl can't train
    keys = json.loads((model / "config.json").read_text())
    if wrapper := wrapper_of(model):
        keys = wrapper.text_keys(keys | config_corrections(model))
    small = shrunken(keys | {"num_attention_heads": heads}, layers)
    kind = small.pop("model_type")
    made = AutoModelForCausalLM.from_config(AutoConfig.for_model(kind, **small))
    with new_folder(out) as new:
        copy_model_files(model, new)
        made.save_pretrained(new)
    print(f"{out}: {sum(p.numel() for p in made.parameters()) / 1e6:.1f}M random parameters, {layers} layers")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("model", type=Path)
    parser.add_argument("out", type=Path)
    parser.add_argument("--layers", type=int, default=16, help="at least one a pipeline stage; default: %(default)s")
    options = parser.parse_args()
    if options.out.exists():
        sys.exit(f"{options.out} exists; name another folder")
    try:
        write(options.model, options.out, options.layers)
    except UserError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
