"""The gradient of TRL's SDPOTrainer on given samples. Nothing of megarl is imported.

python trl_sdpo.py JOB.json OUT.pt
"""

import json
import sys
import tempfile

import torch
from datasets import Dataset
from transformers import AutoModelForCausalLM, AutoTokenizer, TrainerCallback
from trl.experimental.sdpo import SDPOConfig, SDPOTrainer


def run(model, groups, settings):
    samples, gradients = [sample for group in groups for sample in group["samples"]], {}

    class OnGivenSamples(SDPOTrainer):
        def _generate(self, prompt_ids):
            assert prompt_ids == [group["ids"] for group in groups for _ in group["samples"]]
            return prompt_ids, [sample["ids"] for sample in samples]

    class Record(TrainerCallback):
        def on_pre_optimizer_step(self, *_, model, **__):
            gradients.update({name: weight.grad.clone() for name, weight in model.named_parameters()})

    def reward(**_):
        return [float(sample["correct"]) for sample in samples]

    with tempfile.TemporaryDirectory() as folder:
        config = SDPOConfig(
            output_dir=folder,
            use_cpu=True,
            bf16=False,
            max_steps=1,
            max_grad_norm=0.0,
            num_generations=len(groups[0]["samples"]),
            per_device_train_batch_size=len(samples),
            gradient_accumulation_steps=1,
            shuffle_dataset=False,
            report_to="none",
            save_strategy="no",
            disable_tqdm=True,
            **settings,
        )
        rows = [{"prompt": group["prompt"], "privileged_context": group["feedback"]} for group in groups]
        OnGivenSamples(
            model=AutoModelForCausalLM.from_pretrained(model),
            processing_class=AutoTokenizer.from_pretrained(model),
            args=config,
            train_dataset=Dataset.from_list(rows),
            reward_funcs=reward,
            callbacks=[Record()],
        ).train()
    return gradients


if __name__ == "__main__":
    with open(sys.argv[1]) as file:
        torch.save(run(**json.load(file)), sys.argv[2])
