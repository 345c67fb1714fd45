"""Write what a study found: results.json, report.md and the plots."""

import json
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path
from typing import Any

import numpy as np
from rich.table import Table
from rich.text import Text

from megarl.plugins.loader import gives_scores
from megarl.runtime.files import write_whole
from megarl.runtime.storage.records import check_records
from megarl.study.beside_paper import beside_paper, percentages
from megarl.study.claims import A_THIRD, TIE_MARGIN, Claim, Judgement, judge_all, tally
from megarl.study.method import method, model_size
from megarl.study.plots import PLOTS, write_plots
from megarl.study.results import QUANTITIES, Results
from megarl.study.search import trial_figures, trial_scores
from megarl.study.statistics import CONFIDENCE, Interval

RELATIONS = {"greater": ">", "less": "<", "tie": "=", "no_gain": "≤"}


def check_report(folder: Path) -> None:
    """Raise UserError if the report would overwrite a user's file."""
    plots = [] if (folder / "results.json").exists() else [f"plots/{plot.file}.png" for plot in PLOTS]
    check_records(folder, ["results.json", "report.md", *plots], "study.dir")


def write_report(results: Results) -> Path:
    """Write the report into the study folder; return its file."""
    folder = results.study.folder
    first = next(iter(results.runs))
    found = {recipe: _intervals(results, recipe, first) for recipe in results.runs}
    judgements = judge_all(results)
    table = percentages(results)
    numbers = _numbers(results, found, judgements) | ({"beside_the_paper": table} if table else {})
    write_whole(folder / "results.json", json.dumps(numbers, indent=1) + "\n")
    plots = write_plots(results, folder / "plots")
    recipes = {row.recipe for row in results.study.rows}
    tested = [judgement for judgement in judgements if {judgement.claim.left, judgement.claim.right} <= recipes]
    parts = [_head(results), beside_paper(results, table), _table(results, found), _claims(tested)]
    parts += [_search(results), _pictures(plots, folder), method(results)]
    report = folder / "report.md"
    write_whole(report, "\n\n".join(filter(None, parts)) + "\n")
    return report


def main_results(results: Results) -> Table:
    """Return the first columns of the report's table, for the terminal."""
    first, k = next(iter(results.runs)), results.k
    left_out = _left_out(results)
    table = Table(caption=Text(f"Samples without a verdict are left out. {left_out}") if left_out else None)
    for heading in ("recipe", "seeds", f"avg@{k} [95%]", f"more than {first} [95%]"):
        table.add_column(Text(heading))
    intervals = {recipe: _intervals(results, recipe, first) for recipe in results.runs}
    for recipe in sorted(intervals, key=lambda name: -intervals[name]["avg"].mean):
        lead = _cell(intervals[recipe].get("avg_more_than_first"), lambda value: value.shown("{:+.3f}"))
        table.add_row(Text(recipe), str(len(results.runs[recipe])), Text(_bounds(intervals[recipe]["avg"])), Text(lead))
    return table


def _intervals(results: Results, recipe: str, first: str) -> dict[str, Interval]:
    """Return the interval of each quantity, and of the recipe's lead over the study's first on the same problems."""
    found = {quantity: value for quantity in QUANTITIES if (value := results.interval(quantity, recipe))}
    if recipe != first and (lead_at := results.leads("avg", recipe, first)):
        found["avg_more_than_first"] = lead_at(CONFIDENCE)
    return found


def _numbers(results: Results, found: dict[str, dict[str, Interval]], judgements: list[Judgement]) -> dict[str, Any]:
    """Return all numbers of the report and of every evaluation; `total/...` is the sum over the steps so far."""
    return {
        "scale": results.study.scale,
        "steps": results.study.rows[0].config.run.steps,
        "held_out_problems": results.problems,
        "samples_per_problem": results.k,
        "unfinished": [row.name for row in results.unfinished],
        **({"stopped": results.stopped} if results.stopped else {}),
        "recipes": {
            recipe: {quantity: asdict(value) for quantity, value in values.items()} for recipe, values in found.items()
        },
        "claims": [asdict(judgement) for judgement in judgements],
        "verdicts": tally(judgements),
        "search": trial_scores(results.study.trials),
        "runs": _evaluations(results, lambda name: not name.startswith("flops/")),
        "accuracy_by_flops": _evaluations(results, lambda name: name.startswith(("flops/", "eval/avg@"))),
    }


def _evaluations(results: Results, shown: Callable[[str], bool]) -> dict[str, Any]:
    return {
        recipe: {
            str(run.row.seed): [{name: of[name] for name in filter(shown, of)} for of in run.evaluations]
            for run in runs
        }
        for recipe, runs in results.runs.items()
    }


def _head(results: Results) -> str:
    study, config = results.study, results.study.rows[0].config
    seeds = {recipe: len(runs) for recipe, runs in results.runs.items()}
    lines = [
        f"# {len(results.runs)} recipes, {max(seeds.values())} seeds, {config.run.steps} steps",
        f"This study covers one task (`{config.data.train}`) and one model ({model_size(results)} parameters). What "
        "holds here need not hold for other models and problems.",
    ]
    if results.unfinished:
        names = ", ".join(row.name for row in results.unfinished)
        lines.append(f"**Incomplete:** {len(results.unfinished)} of {len(study.rows)} runs have not finished: {names}.")
    if stopped := results.stopped:
        names = ", ".join(f"{name} at step {step}" for name, step in stopped.items())
        lines.append(f"**Stopped by a callback,** and counted with their last results: {names}.")
    if left_out := _left_out(results):
        lines.append(f"**Samples without a verdict** are left out. {left_out}")
    if results.unequal:
        lines.append(f"**Not comparable:** {results.unequal}.")
    return "\n\n".join(lines)


def _left_out(results: Results) -> str:
    """Name the evaluations that lack verdicts; empty if there is none."""
    named = [
        f"{run.row.name} {when} ({answers.left_out}; avg@{results.k} {answers.figure(1)})"
        for run in results.all_runs
        for when, answers in (("at the start", run.start), ("early", run.early), ("at the end", run.final))
        if answers and answers.left_out
    ]
    return f"The intervals of accuracies cover the missing ones: {', '.join(named)}." if named else ""


def _table(results: Results, found: dict[str, dict[str, Interval]]) -> str:
    k = results.k
    begun = [run.start for runs in results.runs.values() for run in runs]
    start, start_pass = np.mean([run.avg for run in begun]), np.mean([run.solved for run in begun])
    columns = {
        f"avg@{k} [95%]": ("avg", _bounds),
        f"more than `{next(iter(found))}` [95%]": ("avg_more_than_first", lambda value: value.shown("{:+.3f}")),
        f"pass@{k} [95%]": ("pass", _bounds),
        **({"reward [95%]": ("reward", _bounds)} if gives_scores(results.study.rows[0].config.reward.name) else {}),
        "KL per token": ("kl", "{:.3f}"),
        "KL per response": ("kl_sequence", "{:.2f}"),
        "entropy": ("entropy", "{:.3f}"),
        "response tokens": ("response_length", "{:.1f}"),
        "tokens clipped": ("clipped", "{:.2%}"),
        "samples generated": ("samples_generated", "{:,.0f}"),
        "samples learned from": ("samples_kept", "{:,.0f}"),
        "tokens generated": ("tokens_generated", "{:,.0f}"),
        "tokens learned from": ("tokens_kept", "{:,.0f}"),
        "training FLOPs": ("flops", "{:.2e}"),
        "the learner's FLOPs": ("learner_flops", "{:.2e}"),
        "seconds": ("seconds", "{:,.0f}"),
    }
    lines = ["| recipe | seeds | " + " | ".join(columns) + " |", "|---|" + "---:|" * (len(columns) + 1)]
    lines.append(f"| (start) | | {start:.3f} | | {start_pass:.3f} |" + " |" * (len(columns) - 3))
    for recipe in sorted(found, key=lambda name: -found[name]["avg"].mean):
        cells = [_cell(found[recipe].get(quantity), form) for quantity, form in columns.values()]
        lines.append(f"| `{recipe}` | {len(results.runs[recipe])} | " + " | ".join(cells) + " |")
    return "## Results after the last step\n\n" + "\n".join(lines)


def _bounds(value: Interval) -> str:
    return value.shown("{:.3f}")


def _cell(value: Interval | None, form: Any) -> str:
    if value is None:
        return "–"
    return form(value) if callable(form) else form.format(value.mean)


def _claims(judgements: list[Judgement]) -> str:
    if not judgements:
        return ""
    count = tally(judgements)
    undecided, tested = count["can't tell"], sum(judgement.p is not None for judgement in judgements)
    reasons = {one.claim.quantity: one.reason for one in judgements if one.reason}
    lines = [
        "## The paper's claims",
        "",
        f"**{count['decided']} of {count['claims']} claims are decided:** {count['supports']} supported and "
        f"{count['contradicts']} contradicted. Undecided: {undecided}; not measured: {count['not measured']}"
        + (f"; untestable on this task: {count['untestable']}." if reasons else "."),
        "",
        f"The table tests each claim of arXiv 2504.11343. `=` means within ±{TIE_MARGIN:g} of avg@k, `≤` means not "
        f"more than {TIE_MARGIN:g} above, and `≈ ⅓` means that the ratio, here of the geometric means over seeds, lies "
        f"between {A_THIRD[0]:.2f} and {A_THIRD[1]:.2f}. p is the smallest value at which the interval of confidence 1 "
        "- p lies wholly inside or outside the claim. A claim is decided if p is below 0.05 after Holm's correction "
        f"for {tested} comparisons. With few seeds, expect *can't tell*.",
        "",
        "| claim | difference or ratio | observed [95%] | p | p, Holm | this study |",
        "|---|---|---:|---:|---:|---|",
    ]
    for judgement in judgements:
        claim, found = judgement.claim, judgement.observed
        form = "{:.2f}" if claim.relation == "a_third" else "{:+.3f}"
        numbers = " | ".join([found.shown(form) if found else "–", _p(judgement.p), _p(judgement.p_holm)])
        lines.append(f"| {claim.text} ({claim.source}) | {_compared(claim)} | {numbers} | {judgement.verdict} |")
    lines += [f"\n**The claims about `{quantity}` are untestable here.** {why}" for quantity, why in reasons.items()]
    return "\n".join(lines)


def _p(value: float | None) -> str:
    return "–" if value is None else "<0.001" if value < 0.001 else f"{value:.3f}"


def _compared(claim: Claim) -> str:
    if claim.relation == "a_third":
        return f"{claim.quantity}: `{claim.left}` / `{claim.right}` ≈ ⅓"
    return f"{claim.quantity}: `{claim.left}` {RELATIONS[claim.relation]} `{claim.right}`"


def _search(results: Results) -> str:
    """Return the table of the learning-rate search, if there was one."""
    study = results.study
    if not study.trials:
        return ""
    trial, scores = study.trials[0], trial_figures(study.trials)
    rates = sorted({one.config.optim.lr for one in study.trials})
    lines = [
        "## Learning rates",
        "",
        f"The table shows avg@{results.k} on the validation problems (`{trial.config.data.eval}`) after "
        f"{trial.config.run.steps} steps with seed {trial.seed}. Each recipe trains with its best rate; a tie goes to "
        "the lower rate. If the best rate is at an edge of the grid, a better one may lie beyond it.",
        "",
        "| recipe | " + " | ".join(f"{rate:g}" for rate in rates) + " | chosen |",
        "|---|" + "---:|" * len(rates) + "---|",
    ]
    for recipe, rate in {row.recipe: row.config.optim.lr for row in study.rows}.items():
        cells = [str(scores[recipe][one]) if one in scores.get(recipe, {}) else "–" for one in rates]
        chosen = "–" if recipe in study.searching else f"{rate:g}" + " (edge)" * (rate in (rates[0], rates[-1]))
        lines.append(f"| `{recipe}` | " + " | ".join([*cells, chosen]) + " |")
    return "\n".join(lines)


def _pictures(plots: list[Path], folder: Path) -> str:
    return "## Curves\n\n" + "\n\n".join(f"![{plot.stem}]({plot.relative_to(folder)})" for plot in plots)
