"""Analyse the stored runs of the regime study as its plans say: print its tables, and draw its figure.

    python -m examples.regime.report [FIGURE.png] [section.key=value ...]

The overrides are those that train.py was given. A comparison is left out until all of its planned runs have finished.
"""

import os
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import numpy as np

from examples.regime.train import CHAINS, DROPPING, REINFORCE, STORIES, TOKEN_MEAN, chosen_rates
from megarl.study.claims import Relation, p_value, verdict
from megarl.study.config import Study, load_study
from megarl.study.results import Results, finished_rows, read_results
from megarl.study.search import with_rates
from megarl.study.statistics import CONFIDENCE, Interval, difference, holm, interval

LEVELS = {"chains, 0% hard": "chains_0", "chains, 25% hard": "chains_25", "chains, 50% hard": None}  # -> its scale
EASIEST, HARDEST, PRETRAINED = "chains, 0% hard", "chains, 50% hard", "SmolLM2, 50% hard"
WITH_TOKEN_MEAN = "SmolLM2, 50% hard, token_mean"
ACCURACY, KL, ENTROPY, ALL_WRONG = "accuracy", "policy/kl_k3", "policy/entropy", "groups/all_wrong"

Settings = dict[str, Results]  # by the name of a level, PRETRAINED or WITH_TOKEN_MEAN


@dataclass(frozen=True)
class Comparison:
    """A planned test of left - right. Both are f64[seeds, problems] of the same seeds, or None if runs are missing."""

    claim: str
    left: np.ndarray | None
    relation: Relation
    right: np.ndarray | None


def stored_settings(overrides: Sequence[str] = ()) -> Settings:
    """Return the results of each level, and of the pretrained model, if any of its runs is stored."""
    with_chosen_rates = [*chosen_rates([*overrides]), *overrides]
    studies = {
        name: load_study(CHAINS, scale, with_chosen_rates if scale else [*overrides]) for name, scale in LEVELS.items()
    }
    studies[PRETRAINED] = load_study(STORIES, None, [*overrides])
    studies[WITH_TOKEN_MEAN] = load_study(STORIES, "token_mean_seeds", [*TOKEN_MEAN, *overrides])
    return with_results(studies)


def unplanned_settings(overrides: Sequence[str] = ()) -> Settings:
    """Return the results of the runs with token_mean, which were added after the planned runs had finished."""
    with_token_mean = [*TOKEN_MEAN, *overrides]
    chains = load_study(CHAINS, "token_mean", [*chosen_rates([*overrides]), *with_token_mean])
    stories = load_study(STORIES, "token_mean", with_token_mean)
    return with_results({"chains, token_mean": chains, "SmolLM2, token_mean, validation": stories})


def with_results(studies: dict[str, Study]) -> Settings:
    """Return the results of those studies that have a finished run."""
    return {name: read_results(study) for name, study in studies.items() if finished_rows(with_rates(study))}


def scores(settings: Settings, setting: str, recipe: str, quantity: str = ACCURACY) -> np.ndarray | None:
    """Return a recipe's final accuracy by seed and problem, or a training metric's mean by seed.

    KL and entropy are averaged over the last quarter of the steps, and other metrics over all steps. Returns None
    unless every planned seed has finished.
    """
    results = settings.get(setting)
    if results is None or recipe not in results.runs or any(row.recipe == recipe for row in results.unfinished):
        return None
    if quantity == ACCURACY:
        return results.scores("avg", recipe)
    by_step = np.array([run.record.steps[quantity] for run in results.runs[recipe]], dtype=float)
    if quantity in (KL, ENTROPY):
        by_step = by_step[:, -by_step.shape[1] // 4 :]
    return np.nanmean(by_step, axis=1, keepdims=True)


def gains(settings: Settings, setting: str) -> np.ndarray | None:
    """Return what dropping all-wrong prompts adds to Reinforce's final accuracy, by seed and problem."""
    dropping, reinforce = scores(settings, setting, DROPPING), scores(settings, setting, REINFORCE)
    return None if dropping is None or reinforce is None else dropping - reinforce


def planned_comparisons(settings: Settings) -> dict[str, list[Comparison]]:
    """Return the plan's numbered lists. Holm's correction applies within each."""

    def compare(
        claim: str, left: str, relation: Relation, right: str, quantity: str = ACCURACY, setting: str = HARDEST
    ) -> Comparison:
        of_recipe = partial(scores, settings, setting, quantity=quantity)
        return Comparison(claim, of_recipe(left), relation, of_recipe(right))

    helps, is_better = "Dropping all-wrong prompts improves Reinforce", "GRPO ends above Reinforce"
    return {
        "Chains, primary": [
            compare(f"{helps} at 50%", DROPPING, "greater", REINFORCE),
            Comparison(
                "The gain is larger at 50% than at 0%", gains(settings, HARDEST), "greater", gains(settings, EASIEST)
            ),
        ],
        "Chains at 50%, secondary": [
            compare(is_better, "grpo", "greater", REINFORCE),
            compare("Reinforce-Rej ends within 0.02 of GRPO", "reinforce_rej", "tie", "grpo"),
            compare("RAFT++ ends within 0.02 of GRPO", "raft_pp", "tie", "grpo"),
            compare("RAFT++ ends at a lower entropy than GRPO", "raft_pp", "less", "grpo", ENTROPY),
            compare("Dropping all-wrong prompts lowers Reinforce's KL", DROPPING, "less", REINFORCE, KL),
            compare("Reinforce-Rej ends at a smaller KL than GRPO", "reinforce_rej", "less", "grpo", KL),
        ],
        "SmolLM2": [
            compare(helps, DROPPING, "greater", REINFORCE, setting=PRETRAINED),
            compare(is_better, "grpo", "greater", REINFORCE, setting=PRETRAINED),
        ],
        "SmolLM2 with token_mean": [compare(helps, DROPPING, "greater", REINFORCE, setting=WITH_TOKEN_MEAN)],
    }


def gain_table(points: dict[str, tuple[float, Interval]]) -> str:
    """Return a Markdown table of the figure's points."""
    lines = ["| Setting | All-wrong groups | Gain from dropping all-wrong prompts [95%] |", "|---|--:|--:|"]
    lines += [f"| {setting} | {share:.0%} | {gain.shown('{:+.3f}')} |" for setting, (share, gain) in points.items()]
    return "\n".join(lines)


def comparison_table(comparisons: Sequence[Comparison]) -> str:
    """Return a Markdown table of the differences, their corrected p-values and their verdicts."""
    if any(comparison.left is None or comparison.right is None for comparison in comparisons):
        return "Planned runs are missing."
    differences, p_values = [], []
    for comparison in comparisons:
        assert comparison.left is not None and comparison.right is not None
        interval_at = partial(difference, comparison.left, comparison.right, True)
        differences.append(interval_at(CONFIDENCE))
        p_values.append(p_value(comparison.relation, interval_at))
    lines = ["| Claim | Difference [95%] | Corrected p | Verdict |", "|---|--:|--:|---|"]
    for comparison, observed, p in zip(comparisons, differences, holm(p_values), strict=True):
        outcome = verdict(comparison.relation, observed) if p < 1 - CONFIDENCE else "can't tell"
        shown_p = "< 0.001" if p < 0.001 else f"{p:.3f}"
        lines.append(f"| {comparison.claim} | {observed.shown('{:+.3f}')} | {shown_p} | {outcome} |")
    return "\n".join(lines)


def recipe_table(settings: Settings) -> str:
    """Return a Markdown table with a row for each recipe in each setting."""
    lines = [
        "| Setting | Recipe | Learning rate | Before | After [95%] | All-wrong groups |",
        "|---|---|--:|--:|--:|--:|",
    ]
    for setting, results in settings.items():
        for recipe, runs in results.runs.items():
            accuracy, all_wrong = scores(settings, setting, recipe), scores(settings, setting, recipe, ALL_WRONG)
            if accuracy is None or all_wrong is None:
                continue
            before = np.mean([run.start.avg for run in runs])
            cells = f"{before:.3f} | {interval(accuracy).shown('{:.3f}')} | {all_wrong.mean():.0%}"
            lines.append(f"| {setting} | `{recipe}` | {runs[0].row.config.optim.lr:g} | {cells} |")
    return "\n".join(lines)


def gain_by_share(settings: Settings) -> dict[str, tuple[float, Interval]]:
    """Return, for each complete setting, the mean share of all-wrong groups in Reinforce's runs, and the gain."""
    points = {}
    for setting in settings:
        dropping, reinforce = scores(settings, setting, DROPPING), scores(settings, setting, REINFORCE)
        all_wrong = scores(settings, setting, REINFORCE, ALL_WRONG)
        if dropping is not None and reinforce is not None and all_wrong is not None:
            points[setting] = float(all_wrong.mean()), difference(dropping, reinforce, paired=True)
    return points


def draw(points: dict[str, tuple[float, Interval]], file: Path, seed_gains: Sequence[float] = ()) -> None:
    """Plot each setting's gain, with its interval, against its share of all-wrong groups. Each model has a panel.

    SmolLM2's shows the runs with the loss aggregation of the authors' code, and their `seed_gains`.
    """
    from matplotlib.figure import Figure
    from matplotlib.ticker import PercentFormatter

    figure = Figure(figsize=(7.2, 3.2), layout="constrained")
    chains, pretrained = figure.subplots(ncols=2, width_ratios=(3, 2))
    for setting, (share, gain) in points.items():
        if setting == PRETRAINED:
            continue
        assert gain.high is not None
        axes, color = (pretrained, "tab:orange") if setting == WITH_TOKEN_MEAN else (chains, "tab:blue")
        axes.errorbar(share, gain.mean, gain.high - gain.mean, fmt="o", color=color, capsize=3)
        if setting == WITH_TOKEN_MEAN:
            axes.plot([share + 0.06] * len(seed_gains), seed_gains, "x", color=color)
            axes.annotate("seeds", (share + 0.03, max(seed_gains, default=0.0) + 0.1))
        hard_share = setting.split(", ")[1]
        axes.annotate(hard_share, (share, gain.mean), xytext=(-8, 3), textcoords="offset points", ha="right")
    for axes, title in ((chains, "0.3M parameters, chains"), (pretrained, "SmolLM2-135M, token_mean")):
        axes.axhline(0, color="grey", linewidth=0.8)
        axes.set_xlim(0, 1)
        axes.set_title(title, fontsize=10)
        axes.xaxis.set_major_formatter(PercentFormatter(1))
        axes.spines[["top", "right"]].set_visible(False)
    chains.set_ylabel("Gain in held-out accuracy")
    figure.supxlabel("All-wrong groups during Reinforce's training", fontsize=10)
    figure.suptitle("What dropping all-wrong prompts adds to Reinforce (95% intervals; the scales differ)", fontsize=11)
    figure.savefig(file, dpi=130)


def main() -> None:
    overrides = [argument for argument in sys.argv[1:] if "=" in argument]
    figure = next((Path(argument).resolve() for argument in sys.argv[1:] if "=" not in argument), None)
    os.chdir(Path(__file__).resolve().parents[2])
    settings = stored_settings(overrides)
    points = gain_by_share(settings)
    print(recipe_table(settings), gain_table(points), sep="\n\n")
    for title, comparisons in planned_comparisons(settings).items():
        print(f"\n{title}\n\n{comparison_table(comparisons)}")
    unplanned = unplanned_settings(overrides)
    print("\nNot planned", recipe_table(unplanned), gain_table(gain_by_share(unplanned)), sep="\n\n")
    if figure:
        by_problem = gains(settings, WITH_TOKEN_MEAN)
        draw(points, figure, () if by_problem is None else by_problem.mean(axis=1).tolist())


if __name__ == "__main__":
    main()
