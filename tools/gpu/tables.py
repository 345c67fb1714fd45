"""The manual's tables of GPU results, from a record of the GPU check and the step benchmark."""

from statistics import median
from typing import Any

from gpu.report import HEALTHY_SHARE
from megarl.planner.step_time import RANGE

Document = dict[str, Any]
Result = dict[str, Any]
MEGARL = "megarl"


def markdown(header: list[str], rows: list[list[str]], text_columns: int = 1) -> str:
    alignments = ["---"] * text_columns + ["--:"] * (len(header) - text_columns)
    lines = [f"| {' | '.join(header)} |", f"|{'|'.join(alignments)}|", *(f"| {' | '.join(row)} |" for row in rows)]
    return "\n".join(lines)


def step_table(document: Document) -> str:
    """Seconds are medians. The last column is a trainer's step over megarl's."""
    rows = []
    for workload, result in document.get("steps", {}).items():
        ours = median(result["trainers"][MEGARL]["step_seconds"])
        for name, side in result["trainers"].items():
            step = median(side["step_seconds"])
            tokens = [f"{side[count] / 1000:.0f}k" for count in ("tokens", "computed")]
            seconds = [f"{value:.2f}" for value in (step, *side["phase_seconds"].values())]
            memory = f"{side['peak_gib']:.0f}"
            rows.append(
                [workload, name, *tokens, *seconds, f"{side['start_seconds']:.0f}", memory, f"{step / ours:.2f}"]
            )
        rows += [[workload, f"{name}: `{error}`", *[""] * 9] for name, error in result["failed"].items()]
    header = ["Workload", "Trainer", "Sampled", "Computed", "Step, s", "Generation", "Update", "Weight sync"]
    return markdown([*header, "Start, s", "GiB", "megarl's speed-up"], rows, text_columns=2)


def parts_table(document: Document) -> str:
    rows = []
    for name, part in document.get("parts", {}).items():
        bars = [result["holds"] for result in part["results"] if result["holds"] is not None]
        rows.append([f"`{name}`", part["status"], f"{part['seconds']:.0f}", f"{sum(bars)} of {len(bars)}"])
    return markdown(["Part", "Status", "Seconds", "Bars held"], rows, text_columns=2)


def planned_table(document: Document) -> str:
    """The planner's range of a step and its memory, beside megarl's measured ones."""
    rows = []
    for workload, result in document.get("steps", {}).items():
        if planned := result["planned"]:
            ours, seconds = result["trainers"][MEGARL], sum(planned["seconds"].values())
            step = f"{median(ours['step_seconds']):.2f}", "-".join(f"{seconds * bound:.2f}" for bound in RANGE)
            rows.append([workload, *step, f"{ours['peak_gib']:.1f}", f"{planned['gib']:.1f}"])
    return markdown(["Workload", "Step, s", "Planned", "GiB", "Planned"], rows)


def update_table(document: Document) -> str:
    columns = {"update": ",.0f", "MFU": ".0f", "micro-batch": ",", "peak memory": ".1f", "planned memory": ".1f"}
    rows = []
    for subject, results in _by_subject(document, "updates").items():
        if columns.keys() <= results.keys():
            rows.append([subject, *(format(results[name]["value"], form) for name, form in columns.items())])
    return markdown(["Model and layers", "Tokens/s", "MFU, %", "Micro-batch", "Peak GiB", "Planned"], rows)


def rates_table(document: Document) -> str:
    rows = []
    for subject, results in _by_subject(document, "rates").items():
        for name, result in results.items():
            if planned := results.get(f"{name}, as planned"):
                rows.append([subject, name, f"{result['value']:.2f}", f"{planned['value']:.2f}"])
    return markdown(["Model", "Work", "ms", "Planned"], rows, text_columns=2)


def margin_table(document: Document) -> str:
    """How near each job has come to the limits at which a run is stopped."""
    rows = []
    for job, results in _by_subject(document, "jobs").items():
        checks, mismatch = results.get("start-up checks"), results.get("engine against learner")
        if not checks:
            continue
        row = [f"`{job}`", f"{float(checks['value']):.0%}", "", ""]
        if mismatch:  # its bar is the healthy share of the limit
            row[2:] = f"{HEALTHY_SHARE * mismatch['value'] / mismatch['limit']:.0%}", f"{mismatch['value']:.4f}"
        rows.append(row)
    return markdown(["Job", "Start-up checks", "Log-prob mismatch", "In nats"], rows)


def _by_subject(document: Document, module: str) -> dict[str, dict[str, Result]]:
    """Return a module's results, which are named `subject: measure`, by subject and measure."""
    found: dict[str, dict[str, Result]] = {}
    for name, part in document.get("parts", {}).items():
        for result in part["results"] if name.partition(":")[0] == module else ():
            subject, _, measure = result["name"].partition(": ")
            found.setdefault(subject, {})[measure] = result
    return found
