"""The gradient of the loss of TRL's AsyncGRPOTrainer on given samples. Nothing of megarl is imported.

python trl_centering.py JOBS.json OUT.pt

That trainer needs a vLLM server, and its model's fused head needs a GPU. So its `compute_loss` runs on a stand-in for
the trainer, and gets the log-probs from transformers' logits.
"""

import json
import sys
from collections import defaultdict
from types import SimpleNamespace
from unittest.mock import patch

import torch
from accelerate import Accelerator
from transformers import AutoModelForCausalLM
from trl.trainer import async_grpo_trainer


def run(model, samples, low, high):
    """Return (the gradient by name, TRL's metrics)."""
    network = AutoModelForCausalLM.from_pretrained(model, dtype=torch.float64)
    rows = [network(torch.tensor([s["prompt"] + s["ids"]])).logits[0, len(s["prompt"]) - 1 : -1] for s in samples]
    logprobs = torch.cat(rows).log_softmax(-1)

    def column(name):
        return torch.tensor([value for sample in samples for value in sample[name]])[None]

    def forward(shift_labels, score_ids, **_):
        own = logprobs.gather(1, shift_labels.T).T
        return SimpleNamespace(log_probs=own, entropy=0 * own, score_log_probs=logprobs.gather(1, score_ids[0])[None])

    ids, count = column("ids"), torch.tensor([float(len(logprobs))])
    segment = torch.repeat_interleave(torch.tensor([len(sample["ids"]) for sample in samples]))[None]
    inputs = dict.fromkeys(("input_ids", "position_ids", "shift_labels"), ids)
    inputs |= dict.fromkeys(("global_n_tokens", "global_n_forward_tokens", "mean_seq_len"), count)
    inputs |= {
        "attention_mask": torch.ones_like(ids),
        "sampling_mask_counts": torch.zeros_like(ids),
        "token_index": torch.arange(len(logprobs))[None],
        "segment_id": segment,
        "advantages": torch.tensor([sample["advantage"] for sample in samples])[segment],
        "old_log_probs": column("logprobs"),
        "sampler_ids": column("top_ids"),
        "sampler_log_probs": column("top_logprobs"),
    }
    counters = ("forward_tokens", "trained_tokens", "seq_len_weighted", "samples", "forward_s")
    trainer = SimpleNamespace(
        args=SimpleNamespace(
            score_centering=True, vllm_importance_sampling_clip_min=low, vllm_importance_sampling_clip_max=high
        ),
        accelerator=Accelerator(cpu=True),
        aux_loss_enabled=False,
        epsilon_low=0.2,
        epsilon_high=0.2,
        _metrics={"train": defaultdict(list)},
        **{f"_step_{name}": 0.0 for name in counters},
    )
    with patch.object(async_grpo_trainer, "unpad_tree", lambda inputs: {}):
        async_grpo_trainer.AsyncGRPOTrainer.compute_loss(trainer, forward, inputs).backward()
    return {name: weight.grad for name, weight in network.named_parameters()}, dict(trainer._metrics["train"])


if __name__ == "__main__":
    with open(sys.argv[1]) as file:
        torch.save({name: run(**job) for name, job in json.load(file).items()}, sys.argv[2])
