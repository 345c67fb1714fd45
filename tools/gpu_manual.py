"""Write the manual's GPU results from a record of tools/gpu_check.py and tools/bench/step.py.

    python tools/gpu_manual.py runs/gpu_check/gpu_check.json

Copies the record to docs/results/gpu.json, and rewrites the first section of docs/results/gpu.md and the last column
of docs/status.md.
"""

import argparse
import json
import re
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT))  # where megarl isn't installed

from gpu import tables  # noqa: E402
from gpu.tables import Document  # noqa: E402

from megarl.models.family import FAMILIES  # noqa: E402

HEADING = "## Measured"
FAMILY_JOBS = tuple(f"jobs:{family}" for family in FAMILIES)
# How a row of the status page begins -> its last cell once all of these parts have passed.
PROOFS = {
    "Training with one rank": ("yes", "jobs:first_run", "jobs:learning"),
    "Recipes' losses": ("yes", "learner"),
    "Triton kernels": ("yes", "kernels"),
    "[Fused loss]": ("yes", "kernels", "jobs:learning"),
    "Transformer Engine layers": ("yes", "te", "families"),
    "megarl's own layers": ("the layers", "jobs:own_layers"),
    "[Checks of kernels": ("yes", "jobs:first_run"),
    "[Sizes chosen": ("yes", "jobs:first_run", "jobs:small_gpu"),
    "Fused norms": ("yes", "jobs:own_layers"),
    "FP8 |": ("yes", "fp8", "jobs:fp8"),
    "Fused kernels": ("the kernels", "fusions"),
    "All model families": ("tiny models", "families", *FAMILY_JOBS),
    "LoRA adapters in vLLM": ("yes", "jobs:learning"),
    "Top-p and top-k masks": ("offloading", "jobs:own_layers"),
    "Qwen3.5's linear attention": ("tiny models", "jobs:qwen3_5_moe_text", "jobs:nemotron_h"),
    "Nemotron's experts": ("a tiny model", "jobs:nemotron_h"),
    "Checkpoints and resuming": ("yes", "resume", "jobs:first_run"),
    "The default precision": ("on one GPU", "jobs:first_run"),
    "Weight resharding": ("on one GPU", "engine"),
    "Weight sync by CUDA IPC": ("CUDA IPC", "engine"),
    "vLLM sleep mode": ("yes", "jobs:own_layers"),
    "FP8 rollout": ("FP8", "engine_options", "jobs:fp8"),
    "Speculative decoding": ("n-gram drafts", "speculation"),
    "Carry-over": ("carry-over", "jobs:carry_over"),
    "Rollout routing replay": ("the routes' capture", "engine_options"),
    "SFT, environments": ("SFT", "jobs:sft"),
    "Branching episodes": ("shared prompts", "fusions", "jobs:first_run"),
    "`tools/gpu_check.py`": ("yes", "doctor"),
    "NCCL, CUDA graphs": ("CUDA graphs", "jobs:first_run"),
    "Inductor": ("Inductor", "jobs:first_run"),
}
SECTIONS = {  # title -> its table, and what the table shows
    "A step against TRL": (
        tables.step_table,
        "`tools/bench/step.py` trains random models with a published shape, on responses of varied length. Seconds are "
        "medians after a warm-up step, and token counts are per step. The start lasts until the first step begins.",
    ),
    "The update": (tables.update_table, "An optimizer step on 128 sequences of about 1,024 tokens, without sharing."),
    "The planner's step": (tables.planned_table, "The planner is given the measured mean lengths."),
    "An engine's steps": (tables.rates_table, "Decode steps and prefills of random models, beside the planner's."),
    "Margins of healthy jobs": (tables.margin_table, "The share of each limit that a job has reached."),
    "The check": (tables.parts_table, "The [parts](../gpu_check.md) that have run."),
}


def results_section(document: Document) -> str:
    entries = [entry for section in ("parts", "steps") for entry in document.get(section, {}).values()]
    machine = ", ".join(f"{name} {value}" for name, value in document["machine"].items())
    versions = ", ".join(f"{name} {version}" for name, version in entries[-1]["versions"].items() if version)
    commits = ", ".join(sorted({entry["commit"][:8] for entry in entries}))
    paragraphs = [HEADING, f"Machine: {machine}. Software: {versions}. Commits: {commits}. [The record](gpu.json)."]
    for title, (table_of, method) in SECTIONS.items():
        table = table_of(document)
        if table.count("\n") > 1:
            paragraphs += [f"### {title}", method, table]
    return "\n\n".join(paragraphs) + "\n\n"


def with_results(page: str, document: Document) -> str:
    """Return the page with the record's section as its first."""
    page = re.sub(rf"^{HEADING}\n.*?(?=^## )", "", page, flags=re.MULTILINE | re.DOTALL)
    introduction, heading, rest = page.partition("\n## ")
    return f"{introduction}\n{results_section(document)}{heading.lstrip()}{rest}"


def with_status(page: str, document: Document) -> str:
    """Return the page with the last column of its first table as the record has it."""
    lines = page.splitlines()
    first = next(number for number, line in enumerate(lines) if line.startswith("|---")) + 1
    for number in range(first, lines.index("", first)):
        cells = lines[number].rsplit(" | ", 1)[0]
        lines[number] = f"{cells} | {_status_of(cells.removeprefix('| '), document)} |"
    return "\n".join(lines) + "\n"


def _status_of(row: str, document: Document) -> str:
    for beginning, (proven, *names) in PROOFS.items():
        if row.startswith(beginning):
            statuses = {document.get("parts", {}).get(name, {"status": "skipped"})["status"] for name in names}
            if statuses == {"passed"}:
                return proven
            return "no" if statuses <= {"passed", "skipped"} else "fails"
    return "no"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("record", type=Path)
    record = parser.parse_args().record
    if not record.is_file():
        parser.error(f"{record} is not a file; tools/gpu_check.py writes one")
    document = json.loads(record.read_text())
    if document["toy"]:
        parser.error(f"{record} is of toy sizes, which say nothing about a GPU; run the check without --toy")
    for part in document.get("parts", {}).values():
        for key in ("variables", "logs"):  # which name that machine's folders
            part.pop(key, None)
    (ROOT / "docs/results/gpu.json").write_text(json.dumps(document, indent=1) + "\n")
    for name, rewritten in (("docs/results/gpu.md", with_results), ("docs/status.md", with_status)):
        page = ROOT / name
        page.write_text(rewritten(page.read_text(), document))


if __name__ == "__main__":
    main()
