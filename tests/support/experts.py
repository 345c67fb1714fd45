"""transformers holds the experts of a layer in one tensor, and saves them one by one."""

import torch


def as_saved(tensors: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """Under the names of the file that save_pretrained writes."""
    together = any(name.endswith("gate_up_proj_bias") for name in tensors)  # as gpt-oss's file does, too
    saved = {}
    for name, tensor in tensors.items():
        if ".experts." not in name:
            saved[name] = tensor
            continue
        layer, _, part = name.rpartition(".")
        for i, expert in enumerate(tensor):
            if together:
                saved[f"{layer}.{i}.{part}"] = expert
            elif part == "gate_up_proj":
                gate, up = expert.chunk(2)
                saved |= {f"{layer}.{i}.gate_proj.weight": gate, f"{layer}.{i}.up_proj.weight": up}
            else:
                saved[f"{layer}.{i}.{part}.weight"] = expert
    return saved
