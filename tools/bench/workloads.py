"""The workloads of step.py: their sizes, their prompts, and megarl's side of the episodes."""

import json
import random
from dataclasses import dataclass
from pathlib import Path

from trl_step import TOOL_TOKENS, look_up

from megarl.config.shipped import BUILT_IN_MODEL
from megarl.data.generators import arithmetic

SMOL_LM = "HuggingFaceTB/SmolLM2-135M-Instruct"
STEP_BY_STEP = "Problem: {}\nLet us think step by step."
# ChatML, with tools and their calls.
TOOL_TEMPLATE = (
    "{% if tools %}<|im_start|>system\nCall a tool within <tool_call></tool_call>.\n"
    "{% for tool in tools %}{{ tool | tojson }}{% endfor %}<|im_end|>\n{% endif %}"
    "{% for message in messages %}<|im_start|>{{ message.role }}\n{{ message.content }}"
    "{% for call in message.tool_calls or [] %}<tool_call>{{ call.function | tojson }}</tool_call>{% endfor %}"
    "<|im_end|>\n{% endfor %}{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)


@dataclass(frozen=True)
class Workload:
    model: str
    template: str
    prompts: int  # per step
    tokens: int  # of a turn, at most
    block: int  # steps
    warmup: int  # steps
    micro_batches: tuple[int, ...]  # samples per backward pass that TRL's pilot tries
    processes: int  # megarl's ranks, and its engines; they divide the cores as threads
    micro_batch_tokens: int  # megarl's
    prompt_tokens: int = 32  # at most
    notes: int = 0  # sentences before the problem, which no two prompts share
    turns: int = 1  # between them, the tool answers
    generations: tuple[str, ...] = ("generate", "continuous", "vllm")  # that TRL's pilot tries


CACHING = ("vllm",)  # the others lose with short prompts already, and have no prefix cache
WORKLOADS = {
    "quickstart": Workload(str(BUILT_IN_MODEL), "{}", 64, 24, 10, 3, (512, 128), 2, 16384),
    "135m": Workload(SMOL_LM, STEP_BY_STEP, 4, 64, 1, 1, (8,), 1, 656),  # TRL's 8 samples are 656 tokens
    "long_prompts": Workload(SMOL_LM, STEP_BY_STEP, 4, 64, 1, 1, (4, 2), 1, 1024, 448, notes=22, generations=CACHING),
    "episodes": Workload(SMOL_LM, STEP_BY_STEP, 4, 16, 1, 1, (8, 4), 1, 1024, 192, turns=3, generations=CACHING),
}


def response_tokens(work: Workload) -> int:
    return work.turns * work.tokens + (work.turns - 1) * TOOL_TOKENS


def write_prompts(work: Workload, file: Path) -> None:
    from transformers.utils import get_json_schema

    rng, rows = random.Random(0), []
    for problem in arithmetic.problems(0, 20_000 if work.prompts > 8 else 1000, "train"):
        notes = (
            f"Shelf {rng.randint(100, 999)} holds {rng.randint(100, 999)} books of poems.\n" for _ in range(work.notes)
        )
        text = "".join(notes) + work.template.format(problem.question)
        chat = {"prompt": [{"role": "user", "content": text}], "tools": [get_json_schema(look_up)]}
        chat |= {"turns": work.turns, "turn_tokens": work.tokens}
        rows.append({"prompt": text, "answer": problem.answer} | (chat if work.turns > 1 else {}))
    file.write_text("".join(json.dumps(row) + "\n" for row in rows))


def with_tool_template(model: Path, folder: Path) -> Path:
    """Return a folder that links to the model's files, and has TOOL_TEMPLATE."""
    folder.mkdir()
    for file in model.iterdir():
        if file.name != "chat_template.jinja":
            (folder / file.name).symlink_to(file)
    (folder / "chat_template.jinja").write_text(TOOL_TEMPLATE)
    return folder
