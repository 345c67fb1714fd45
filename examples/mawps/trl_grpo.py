"""Train with TRL's GRPOTrainer on the settings of rl.yaml, and write exports/ and metrics.jsonl as megarl does.

PYTHONPATH=.venv/trl python -m examples.mawps.trl_grpo examples/mawps/rl.yaml [section.key=value ...]
"""

import json
import os
import sys
from pathlib import Path
from typing import Any

from examples.stories.problems import reward
from megarl.config import Config, load_config
from megarl.models.storage.find_model import model_folder

MICRO_BATCH = 8  # responses: the faster size in `make bench`
SHARED_A = {"self_attn": ("q_proj", "k_proj", "v_proj"), "mlp": ("gate_proj", "up_proj")}  # Megatron's fused layers


def trl_settings(config: Config) -> dict[str, Any]:
    """Return the arguments of GRPOConfig for a config whose recipe is grpo."""
    optim, rollout, schedule = config.optim, config.rollout, config.schedule
    return {
        "output_dir": config.run.dir,
        "seed": config.run.seed,
        "max_steps": config.run.steps,
        "shuffle_dataset": config.data.shuffle,
        "num_generations": schedule.samples_per_prompt,
        "per_device_train_batch_size": MICRO_BATCH,
        "gradient_accumulation_steps": schedule.prompts_per_step * schedule.samples_per_prompt // MICRO_BATCH,
        "loss_type": "grpo",  # TRL's default is DAPO's token mean
        "scale_rewards": "group",
        "epsilon": config.recipe.clip_low,
        "epsilon_high": config.recipe.clip_high,
        "beta": config.recipe.kl_coef,
        "vllm_importance_sampling_correction": False,  # recipe.mismatch=none
        "learning_rate": optim.lr,
        "lr_scheduler_type": optim.lr_schedule,
        "adam_beta1": optim.beta1,
        "adam_beta2": optim.beta2,
        "adam_epsilon": optim.eps,
        "weight_decay": optim.weight_decay,
        "max_grad_norm": optim.grad_clip,
        "temperature": rollout.temperature,
        "top_p": rollout.top_p,
        "top_k": rollout.top_k,
        "max_completion_length": rollout.max_response_tokens,
        "generation_kwargs": {"stop": list(rollout.stop)},
        "use_vllm": True,
        "vllm_max_model_length": config.data.max_prompt_tokens + rollout.max_response_tokens,
        "use_cpu": True,
        "bf16": False,
        "gradient_checkpointing": False,
        "dataloader_pin_memory": False,
        "logging_steps": 1,
        "save_strategy": "no",
        "report_to": "none",
        "disable_tqdm": True,
    }


def lora_model(config: Config) -> Any:
    """Return the model with PEFT's adapters, in which the parts of a fused layer share one A matrix as in megarl."""
    import torch
    from peft import LoraConfig, get_peft_model
    from transformers import AutoModelForCausalLM

    torch.manual_seed(config.run.seed)
    base = AutoModelForCausalLM.from_pretrained(model_folder(config.model.path), dtype=torch.float32)
    lora = config.learner.lora
    model = get_peft_model(base, LoraConfig(r=lora.rank, lora_alpha=lora.alpha, target_modules="all-linear"))
    for layer in base.model.layers:
        for block, names in SHARED_A.items():
            first, *others = (layer.get_submodule(f"{block}.{name}") for name in names)
            for part in others:
                part.lora_A["default"].weight = first.lora_A["default"].weight
    return model


def _adapt_vllm_to_cpus(config: Config) -> None:
    """Give TRL's engine the settings of megarl's, which TRL has no arguments for."""
    from trl.generation import vllm_generation
    from vllm import LLM, _custom_ops

    _custom_ops._supports_onednn = False  # vLLM would repack and drop the weights that TRL's sync writes to
    settings = {"dtype": "float32", "enforce_eager": True, "kv_cache_memory_bytes": 2**30, **config.rollout.vllm}
    settings["seed"] = config.run.seed  # TRL passes 0
    vllm_generation.LLM = lambda **arguments: LLM(**arguments | settings)


def trainer_of(config: Config) -> Any:
    from datasets import Dataset
    from transformers import AutoTokenizer, TrainerCallback
    from trl import GRPOConfig, GRPOTrainer

    folder, tokenizer = Path(config.run.dir), AutoTokenizer.from_pretrained(model_folder(config.model.path))
    rows = [json.loads(line) for line in Path(config.data.train).read_text(encoding="utf-8").splitlines()]
    prompts = [row | {"prompt": config.data.prompt_template.format(problem=row["question"])} for row in rows]

    def correct(completions: list[str], completion_ids: list[list[int]], answer: list[str], **_: Any) -> list[float]:
        """As in megarl, the text ends at its stop string, and a truncated response is wrong."""
        (stop,) = config.rollout.stop
        scores = []
        for text, ids, ground_truth in zip(completions, completion_ids, answer, strict=True):
            has_ended = stop in text or ids[-1] == tokenizer.eos_token_id
            scores.append(float(has_ended and reward(text.partition(stop)[0], ground_truth)))
        return scores

    class Outputs(TrainerCallback):
        def on_step_end(self, _args: Any, state: Any, _control: Any, model: Any, **_: Any) -> None:
            if config.run.is_due(state.global_step, config.run.export_every):
                export = folder / f"exports/step_{state.global_step:06d}"
                model.save_pretrained(export / "partial")
                (export / "partial").rename(export / "hf")

        def on_log(self, _args: Any, state: Any, _control: Any, logs: dict[str, float], **_: Any) -> None:
            if "reward" in logs:
                with (folder / "metrics.jsonl").open("a", encoding="utf-8") as file:
                    print(json.dumps(logs | {"step": state.global_step, "reward/pass_rate": logs["reward"]}), file=file)

    _adapt_vllm_to_cpus(config)
    return GRPOTrainer(
        model=lora_model(config),
        processing_class=tokenizer,
        args=GRPOConfig(**trl_settings(config)),
        train_dataset=Dataset.from_list(prompts),
        reward_funcs=correct,
        callbacks=[Outputs()],
    )


if __name__ == "__main__":
    os.environ.update(HF_HUB_DISABLE_TELEMETRY="1", VLLM_NO_USAGE_STATS="1", VLLM_HOST_IP="127.0.0.1")
    os.environ.update(MASTER_ADDR="127.0.0.1", VLLM_CPU_OMP_THREADS_BIND="nobind", TORCH_COMPILE_DISABLE="1")
    trainer_of(load_config(sys.argv[1], sys.argv[2:])).train()
