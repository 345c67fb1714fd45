"""The part of a study's report that puts its results, by two graders, beside both versions of the paper's table."""

from pathlib import Path
from statistics import fmean

from megarl.study.method import model_name, model_size
from megarl.study.published import GRADERS, SETS, SOURCE, START, TABLES
from megarl.study.regrading import Accuracies, accuracies
from megarl.study.results import Results, Run

Percentages = dict[str, dict[str, list[float]]]  # recipe -> grader or version of the paper -> the SETS and their mean
DIFFERENCES = Path(__file__).with_name("differences.md")


def percentages(results: Results) -> Percentages:
    """Return the numbers of the table; none without study.published. A grader counts if it has graded every seed."""
    if results.study.published is None:
        return {}
    table = TABLES[results.study.published]
    graded = {recipe: [*map(_by_grader, runs)] for recipe, runs in results.runs.items()}
    graded[START] = [run for runs in graded.values() for run in runs]
    found: Percentages = {}
    for name in dict.fromkeys([*table.rows, *graded]):
        found[name], runs, step = {}, graded.get(name, []), min if name == START else max
        for grader in dict.fromkeys([*GRADERS, results.study.rows[0].config.reward.name]):
            if runs and all(grader in run for run in runs):
                sets = [100 * fmean(run[grader][step(run[grader])][one] for run in runs) for one in SETS]
                found[name][grader] = [*sets, fmean(sets)]
        versions = {"paper v2": table.rows, "paper v1": table.first_version}
        found[name] |= {version: [*rows[name]] for version, rows in versions.items() if name in rows}
    return found


def _by_grader(run: Run) -> Accuracies:
    """A run whose responses are gone still has the verdicts of its own grader."""
    answers = run.record.answers
    ends = min(answers), max(answers)
    own = {step: {name: of.accuracy.value or 0.0 for name, of in answers[step].items()} for step in ends}
    return {run.row.config.reward.name: own} | (run.record.by_grader or accuracies(run.row, *ends))


def beside_paper(results: Results, numbers: Percentages) -> str:
    if results.study.published is None:
        return ""
    table, config = TABLES[results.study.published], results.study.rows[0].config
    problems = " / ".join(str((results.all_runs[0].final.sets == name).sum()) for name in SETS)
    limit = config.eval.max_response_tokens or config.rollout.max_response_tokens
    graders = " and ".join(f"{title} (`{name}`)" for name, title in GRADERS.items())
    is_as_theirs = (config.data.train, config.reward.name) == ("numina", next(iter(GRADERS)))
    lines = [
        "## Beside the paper",
        "",
        f"This study reports `{model_name(results)}` ({model_size(results)} parameters) after {config.run.steps} "
        f"steps, as avg@{results.k} in percent on {problems} problems, at temperature {config.eval.temperature:g} and "
        f"with at most {limit} tokens. The paper ({SOURCE}) reports {table.model}, as avg@16 at temperature 1 and with "
        "at most 4096 tokens.",
        "",
        f"The runs trained on `{config.data.train}` with `reward.name={config.reward.name}`"
        + ("" if is_as_theirs else ", **unlike the authors**, who used `numina` and `verl_math_verify`")
        + f"; the other sections use that reward. Here their stored responses are graded by {graders}. **The "
        "table's own evaluation code is unpublished:** the authors' grader is that of their training scripts."
        + " The numbers of version 1 come from a published summary of it."
        * bool(table.first_version),
        "",
        "| | by | " + " | ".join([*SETS.values(), "mean"]) + " |",
        "|---|---|" + "---:|" * (len(SETS) + 1),
    ]
    for name, found in numbers.items():
        for by in dict.fromkeys([*GRADERS, *found] if name == START or name in results.runs else found):
            cells = [f"{value:.1f}" for value in found[by]] if by in found else ["–"] * (len(SETS) + 1)
            label = f"here, {GRADERS.get(by, f'`{by}`')}" if not by.startswith("paper ") else by
            lines.append(f"| {name if name == START else f'`{name}`'} | {label} | " + " | ".join(cells) + " |")
    differences = DIFFERENCES.read_text(encoding="utf-8").strip()
    return "\n".join([*lines, "", "With its own settings, `study_paper` differs in these points:", "", differences])
