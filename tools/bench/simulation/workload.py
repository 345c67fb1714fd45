"""What is simulated: a shipped config, and the lengths and verdicts of its responses. All of these are assumptions."""

import random
from dataclasses import dataclass

LENGTHS = ("lognormal", "uncorrelated", "equal", "bimodal", "growing")
PROMPT_SIGMA, RESPONSE_SIGMA, GROWTH = 0.7, 0.45, 1.5


@dataclass(frozen=True)
class Workload:
    config: str
    median: int  # tokens of a response, or of a turn
    settings: tuple[str, ...] = ()
    prompt: int = 150
    turns: int = 1
    tool_tokens: int = 700
    tool_seconds: float = 2.0  # the mean; from half of it to one and a half times
    filtered: float = 0.4  # share of the prompts whose responses are all wrong
    lengths: str = "lognormal"

    def turns_of(self, seed: int, step: int, prompt: int, index: int, limit: int) -> list[tuple[int, float]]:
        """Return the tokens of each turn of a sample, with the seconds of the tool call before it."""
        of_prompt, own = random.Random(hash((seed, prompt))), random.Random(hash((seed, step, prompt, index)))
        scale = (own if self.lengths == "uncorrelated" else of_prompt).lognormvariate(0, PROMPT_SIGMA)
        if self.lengths == "bimodal":
            scale = 3.0 if own.random() < of_prompt.random() / 2 else 0.25
        if self.lengths == "growing":
            scale *= GROWTH ** (step - 1)
        turns: list[tuple[int, float]] = []
        while len(turns) < self.turns and limit > 0:
            factor = 1 if self.lengths == "equal" else scale * own.lognormvariate(0, RESPONSE_SIGMA)
            tool = self.tool_seconds * own.uniform(0.5, 1.5) * bool(turns)
            turns.append((min(max(int(self.median * factor), 1), limit), tool))
            limit -= turns[-1][0] + self.tool_tokens
        return turns

    def is_correct(self, seed: int, prompt: int, index: int) -> bool:
        return index % 2 == 0 and random.Random(hash((prompt, seed, 1))).random() >= self.filtered


AGENTS = (
    "recipe=grpo",
    "schedule.prompts_per_step=64",
    "environment.name=simulated:play",
    "data.max_prompt_tokens=2048",
    "rollout.max_response_tokens=30720",
    "learner.micro_batch_tokens=32768",
    "learner.recompute=full",
)
# The layouts with which the results were recorded.
LAYOUT_30B = ("learner.tensor_model_parallel_size=2", "learner.recompute=selective", "learner.offload=optimizer")
LAYOUT_32B = ("rollout.engines=8", "rollout.tensor_parallel_size=4")
WORKLOADS = {
    "7b": Workload("qwen2_5_math_7b", 550),
    "4b_dapo": Workload("qwen3_4b", 5000),
    "30b": Workload("qwen3_30b_a3b", 3500, LAYOUT_30B),
    "235b": Workload("qwen3_235b_a22b", 3500),
    "agents": Workload("qwen3_4b", 180, AGENTS, prompt=2000, turns=30),
}
LONG = ("rollout.max_response_tokens=32000", "learner.micro_batch_tokens=33024", "learner.world_size=128")
LONG += ("learner.recompute=full",)
# 1,024 responses of about 10,000 tokens. At this length, the learner needs CPU Adam.
LARGEST_WORKLOADS = {
    "deepseek": Workload("deepseek_v3", 7500, (*LONG[:2], "learner.optimizer_cpu_offload=true")),
}
LONG_WORKLOADS = {
    "30b_long": Workload(
        "qwen3_30b_a3b", 9000, (*LAYOUT_30B, *LONG, "rollout.engines=32", "rollout.gpu_memory_utilization=0.68")
    ),
    "32b_long": Workload(
        "qwen3_32b",
        9000,
        (*LAYOUT_32B, *LONG, "rollout.engines=32", "rollout.gpu_memory_utilization=0.52", "learner.offload=none"),
    ),
    "235b_long": Workload(
        "qwen3_235b_a22b", 9000, (*LONG, "learner.context_parallel_size=4", "rollout.gpu_memory_utilization=0.7")
    ),
}
