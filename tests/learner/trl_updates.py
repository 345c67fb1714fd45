"""Two updates of TRL's GRPOTrainer on given samples, for each of several settings. Nothing of megarl is imported.

python trl_updates.py JOBS.json OUT.pt
"""

import json
import sys
import tempfile

import torch
from datasets import Dataset
from transformers import AutoModelForCausalLM, AutoTokenizer, TrainerCallback
from trl import GRPOConfig, GRPOTrainer
from trl.rewards import get_soft_overlong_punishment

MICRO_BATCHES = 4


def run(model, groups, settings, wrong_reward, overlong_cache):
    """Return the gradient of each update by name, and the share of tokens that each clipped."""
    samples = [(group, sample) for group in groups for sample in group["samples"]]
    gradients, clipped = [], []

    def rollout(prompts, trainer):
        assert prompts == [group["prompt"] for group, _ in samples]
        return {
            "prompt_ids": [group["ids"] for group, _ in samples],
            "completion_ids": [sample["ids"] for _, sample in samples],
            "logprobs": None,
            "correct": [sample["correct"] for _, sample in samples],
        }

    def reward(correct, **_):
        return [1.0 if right else wrong_reward for right in correct]

    class Record(TrainerCallback):
        def on_pre_optimizer_step(self, *_, model, **__):
            gradients.append({name: weight.grad.clone() for name, weight in model.named_parameters()})

        def on_log(self, *_, logs, **__):
            if "clip_ratio/region_mean" in logs:
                clipped.append(logs["clip_ratio/region_mean"])

    limit = settings["max_completion_length"]
    with tempfile.TemporaryDirectory() as folder:
        config = GRPOConfig(
            output_dir=folder,
            use_cpu=True,
            bf16=False,
            max_steps=2,
            num_iterations=2,
            num_generations=len(groups[0]["samples"]),
            per_device_train_batch_size=len(samples) // MICRO_BATCHES,
            gradient_accumulation_steps=MICRO_BATCHES,
            shuffle_dataset=False,
            lr_scheduler_type="constant",
            logging_steps=1,
            report_to="none",
            save_strategy="no",
            disable_tqdm=True,
            **settings,
        )
        GRPOTrainer(
            model=AutoModelForCausalLM.from_pretrained(model),
            processing_class=AutoTokenizer.from_pretrained(model),
            args=config,
            train_dataset=Dataset.from_list([{"prompt": group["prompt"]} for group in groups]),
            reward_funcs=[reward, get_soft_overlong_punishment(limit, overlong_cache)] if overlong_cache else reward,
            rollout_func=rollout,
            callbacks=[Record()],
        ).train()
    return gradients, clipped


if __name__ == "__main__":
    with open(sys.argv[1]) as file:
        torch.save({name: run(**job) for name, job in json.load(file).items()}, sys.argv[2])
