"""One update of TRL's DPOTrainer on given rows, for each of several jobs. Nothing of megarl is imported.

python trl_dpo.py JOBS.json OUT.pt
"""

import json
import sys
import tempfile
from pathlib import Path

import torch
from datasets import Dataset
from transformers import AutoModelForCausalLM, AutoTokenizer, TrainerCallback
from trl import DPOConfig, DPOTrainer


def run(model, reference, rows, beta):
    """Return the logged metrics, and the gradient by name."""
    gradients = {}

    class Record(TrainerCallback):
        def on_pre_optimizer_step(self, *_, model, **__):
            gradients.update({name: weight.grad.clone() for name, weight in model.named_parameters()})

    tokenizer = AutoTokenizer.from_pretrained(model)
    tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token
    with tempfile.TemporaryDirectory() as folder:
        config = DPOConfig(
            output_dir=folder,
            use_cpu=True,
            bf16=False,
            beta=beta,
            max_steps=1,
            max_grad_norm=0.0,
            per_device_train_batch_size=len(rows) // 2,
            gradient_accumulation_steps=2,
            logging_steps=1,
            report_to="none",
            save_strategy="no",
            disable_tqdm=True,
        )
        trainer = DPOTrainer(
            AutoModelForCausalLM.from_pretrained(model, dtype=torch.float32),
            AutoModelForCausalLM.from_pretrained(reference, dtype=torch.float32),
            args=config,
            train_dataset=Dataset.from_list(rows),
            processing_class=tokenizer,
            callbacks=[Record()],
        )
        loss = trainer.train().training_loss
    return trainer.state.log_history[0] | {"loss": loss}, gradients


if __name__ == "__main__":
    jobs = json.loads(Path(sys.argv[1]).read_text())
    torch.save({name: run(**job) for name, job in jobs.items()}, sys.argv[2])
