"""What megarl rightly refuses: pairs of levels, and some variants of other pairs. It must accept everything else."""

import re
from itertools import product

from model_families import FAMILIES, WITH_IMAGES, families_with

from generated.factors import FACTORS

DENSE, HYBRID = families_with(experts=False, wraps=False), families_with(hybrid=True, wraps=False, needs_gpu=False)
ONLY_BF16 = [name for name in HYBRID if FAMILIES[name].served_in == "bf16"]
STALE = ["drain", "interrupting"]
TEACHERS = [*FACTORS["teacher"]][1:]
RULES = [  # each level of the first factor, with each of the second
    {"family": DENSE, "layout": ["EP"]},
    {"family": DENSE, "experts": ["aux_loss", "replayed_routes"]},
    {"family": ONLY_BF16, "precision": ["fp32"]},
    {"family": families_with(passes_on=True, wraps=False), "layout": ["PP"]},
    {"layout": ["CP"], "packing": ["padded"]},
    {"experts": ["replayed_routes"], "packing": ["padded"]},
    {"experts": ["replayed_routes"], "updates": ["one"]},
    {"recipe": ["distillation"], "teacher": ["none"]},
    {"recipe": ["distillation", "dpo"], "kl": ["moving_reference"]},
    {"recipe": ["distillation", "self_distillation"], "sampling": ["truncated", "masked"]},
    {"recipe": ["critic"], "kl": ["in_rewards"]},
    {"recipe": ["sft"], "tasks": ["several"]},
    {"teacher": ["served"], "sampling": ["temperature"]},
    {"kl": ["in_rewards"], "sampling": ["truncated", "masked"]},
    {"kl": ["moving_reference"], "teacher": TEACHERS},
    {"kl": ["moving_reference"], "lora": ["on", "other_serving"]},
    {"memory": ["offload"], "staleness": STALE},
    {"memory": ["awake"], "staleness": ["carry_over"]},
    {"staleness": ["carry_over"], "engines": ["disaggregated"]},
    {"memory": ["offload"], "engines": ["disaggregated"]},
    {"sampling": ["stop_strings"], "environment": ["scoring", "rewarded", "branching", "with_state"]},
    {"images": ["in_rows"], "family": [name for name in FACTORS["family"] if name not in WITH_IMAGES]},
    {"images": ["in_rows"], "packing": ["padded"]},
    {"images": ["in_rows"], "teacher": ["other_family", "experts", "served"]},
    {"images": ["in_rows"], "teacher_prompt": [*FACTORS["teacher_prompt"]][1:]},
    {"images": ["in_rows"], "recipe": ["self_distillation"]},
    {"hook": [*FACTORS["hook"]][1:], "teacher": ["served"]},
    {"hook": ["given"], "sampling": ["masked"]},
    {"hook": ["under_original"], "environment": [*FACTORS["environment"]][1:]},
    {"centering": ["on"], "recipe": ["dpo"]},
    {"centering": ["on"], "objective": [*FACTORS["objective"]][1:]},
    {"retention": ["best"], "evaluation": ["none"]},
]
CONFLICTS = {
    frozenset(zip(rule, levels, strict=True)) for rule in RULES for levels in product(*rule.values())
}  # of two (factor, level)
# megarl accepts these, but the oracle can't replay them: the router's loss depends on what each micro-batch holds.
UNDECIDABLE = {
    frozenset({("experts", "aux_loss"), level})
    for level in (("layout", "DP"), ("micro_batches", "several"), ("environment", "branching"))
}


# Besides contradictions within a config, these refusals have other variants drawn: a pattern -> when it is right.
OF_VARIANTS = {
    "has no written response": lambda settings: settings.get("+command") == "sft" and "data.answer_key" in settings,
    "tokenizer changes the response: '1;2<unk>": lambda settings: (  # its vocabulary lacks the solutions' #
        settings.get("+command") == "sft" and settings.get("data.answer_key") == "solution"
    ),
    "a text has no place for them": lambda settings: "data.text_key" in settings,
    "gives an advantage to each token": lambda settings: settings["recipe"] in ("gspo", "gmpo"),
    "would ignore them": lambda settings: settings["recipe.advantage"] != "user_code:of_tokens",
    "recompute=full would lose gradients|take embeddings, keys and values": lambda settings: (
        FAMILIES[settings["+policy"][0]].passes_on
    ),
    r"model.reference=.*pipeline_model_parallel_size.*take embeddings, keys and values": lambda settings: any(
        FAMILIES[trait].passes_on for trait in settings["+teacher"] if trait in FAMILIES
    ),
    "unusable Given: it has no sampling mask": lambda settings: settings.get("rollout.sampling_mask"),  # by advice
    "holds no critic": lambda settings: True,
    "is a dp_reshardable checkpoint": lambda settings: "layout" in settings.get("+first_without", ()),
    "are only in this model's routed experts": lambda settings: True,
    "vLLM's kernel for CPUs needs each shard": lambda settings: True,
    "compares with answers": lambda settings: settings["reward.name"] != "math" or "data.eval" in settings,
}


def rightly_refuses(line, settings):
    return any(re.search(pattern, line) and is_right(settings) for pattern, is_right in OF_VARIANTS.items())
