"""The checks that rollout.drafter fits the policy and the engines, before any of them starts."""

from collections.abc import Iterator
from pathlib import Path

from megarl.config import Config
from megarl.config.drafts import drafter_of
from megarl.models.architecture import Architecture
from megarl.models.drafter import DraftModel, drafter_folder
from megarl.models.storage.hub import pinned_name
from megarl.types import UserError

# vLLM's models that lack SupportsEagle3
WITHOUT_HIDDEN_STATES = ("gemma3_text", "glm4_moe", "glm4_moe_lite", "granitemoehybrid")


def check_drafter(config: Config, arch: Architecture, model_type: str, *, weights: bool = True) -> None:
    """Raise UserError if engines can't draft with the config's drafter. Without `weights`, its files are not read."""
    drafter = drafter_of(config)
    if not drafter:
        return
    name = str(config.rollout.drafter)
    try:
        for misfit in _misfits(config, arch, model_type, drafter):
            raise UserError(misfit)
        drafter.arch.check_engine_layout(config.rollout.tensor_parallel_size, expert_parallel=False)
        if weights:
            _check_weights(drafter, drafter_folder(name))
    except UserError as error:
        raise UserError(f"rollout.drafter={pinned_name(name)}: {error}") from None


def _misfits(config: Config, arch: Architecture, model_type: str, drafter: DraftModel) -> Iterator[str]:
    another = "use a drafter that was trained for this model"
    if model_type in WITHOUT_HIDDEN_STATES:
        yield f"vLLM can't pass the hidden states of a {model_type} model to a drafter; use rollout.drafter=null"
    if config.data.images:
        yield "drafters are not supported with data.images; use rollout.drafter=null"
    for field, size in drafter.policy_sizes.items():
        if size != getattr(arch, field):
            yield f"it is for a model with {field}={size}, but the policy has {getattr(arch, field)}; {another}"
    for layer in drafter.policy_layers:
        if not 0 <= layer <= arch.num_layers:
            yield f"it reads the output of layer {layer}, but the policy has {arch.num_layers} layers; {another}"
    if config.rollout.sample_drafts and drafter.method == "dspark" and drafter.arch.vocab_size < arch.vocab_size:
        # vLLM keeps the map to the policy's vocabulary outside the drafter's modules, where a sleep discards it.
        yield "vLLM can't sample from its reduced vocabulary after a sleep; use rollout.sample_drafts=false"
    if drafter.block is None:  # vLLM extends the positions of EAGLE-3 by itself
        return
    if config.rollout.speculative_tokens > drafter.block:
        yield f"it drafts at most {drafter.block} tokens at a time; use rollout.speculative_tokens={drafter.block}"
    if config.max_sequence_tokens > drafter.arch.max_position_embeddings:
        yield (
            f"it has {drafter.arch.max_position_embeddings} positions, but a prompt and its response can have "
            f"{config.max_sequence_tokens} tokens; lower their limits, or use rollout.drafter=null"
        )


def _check_weights(drafter: DraftModel, folder: Path) -> None:
    """vLLM leaves a drafter's missing tensors uninitialised, without an error."""
    from transformers.modeling_utils import load_state_dict

    shapes: dict[str, tuple[int, ...]] = {}
    for file in [*folder.glob("*.safetensors")] or folder.glob("pytorch_model*.bin"):
        try:
            tensors = load_state_dict(file, map_location="meta")
        except Exception as error:  # safetensors, torch and pickle each raise their own types
            raise UserError(f"{file} can't be read ({type(error).__name__}); download it again") from None
        shapes |= {name.replace("midlayer.", "layers.0."): tuple(tensor.shape) for name, tensor in tensors.items()}
    needed = ["fc.weight", *(f"layers.{layer}.mlp.down_proj.weight" for layer in range(drafter.arch.num_layers))]
    if drafter.arch.vocab_size < drafter.policy_sizes["vocab_size"]:
        needed += ["lm_head.weight", "d2t"]
    if missing := [name for name in needed if name not in shapes]:
        raise UserError(f"its weight files lack {missing[0]}; use the whole published checkpoint")
    if shapes["fc.weight"] != (shape := (drafter.arch.hidden_size, drafter.input_features)):
        raise UserError(f"fc.weight is {shapes['fc.weight']}, but config.json implies {shape}; use the published files")
