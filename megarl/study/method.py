"""The part of a study's report that says how its results were measured."""

import numpy as np

from megarl.algorithms import RECIPES, Recipe
from megarl.data.origins import commits_in
from megarl.runtime.libraries.versions import package_versions
from megarl.runtime.messages.secrets import public
from megarl.study.config import OF_THE_ROW, Settings, flatten
from megarl.study.results import Results


def method(results: Results) -> str:
    study, first = results.study, results.study.rows[0].config
    usual = _usual_settings(results)
    early = sorted({run.early_step for runs in results.runs.values() for run in runs if run.early_step is not None})
    used = [run.record.versions for run in results.all_runs if run.record.versions] or [package_versions()]
    versions = "; or ".join(dict.fromkeys(", ".join(map(" ".join, of.items())) for of in used))
    rate = "from the search" if study.trials else f"{usual['optim.lr']:g}"
    wrong = np.nanmean([run.steps[0].get("groups/all_wrong", np.nan) for run in results.all_runs])
    trained = max(run.evaluations[-1].get("eval/trained_prompts", 0) for run in results.all_runs)
    problems = f"problems, of which {trained:.0f} are also trained on" if trained else "held-out problems"
    facts = [
        f"Every run starts from `{model_name(results)}` and trains for {first.run.steps} steps. The seeds are "
        f"{', '.join(map(str, study.seeds))}; a seed orders the prompts and seeds every response. The `config.yaml` of "
        f"each run is complete. In the first step, {wrong:.0%} of the prompts had no correct response.",
        f"Each step has {usual['schedule.prompts_per_step']} prompts x {usual['schedule.samples_per_prompt']} samples, "
        f"at temperature {usual['rollout.temperature']:g} and of at most {usual['rollout.max_response_tokens']} "
        f"tokens. AdamW makes {usual['schedule.epochs']} pass(es) over them, with the learning rate {rate} "
        f"({usual['optim.lr_schedule']}). " + _exceptions(results, usual),
        f"Evaluation uses {results.problems} {problems}, with {results.k} samples each, at temperature "
        f"{first.eval.temperature:g}."
        + (
            f" Early results are measured a quarter of the way through training, at step {', '.join(map(str, early))}."
            if early
            else ""
        ),
        *_hub_data(results),
        *_probe(results),
        *_flops(results),
        "Samples learned from are those that entered the loss. Seconds are those spent in steps, evaluations included, "
        "on a machine that may have had other work.",
        "Confidence intervals use Student's t. For held-out results, they cover the variation of both runs and "
        "problems. For entropy, KL and lengths, they cover only the variation of runs on these prompts. Differences "
        "are paired by problem, and by seed if both recipes have finished the same seeds (else Welch's t). "
        f"megarl/study/statistics.py has the formula. {len(study.seeds)} seeds say little about the spread between "
        "seeds, and no interval is narrower than the t interval over seeds alone. Each interval holds by itself; only "
        "the verdicts are corrected for multiple comparisons.",
        f"Versions: {versions}.",
    ]
    return "## How it was measured\n\n" + "\n".join(f"- {fact}" for fact in facts)


def _usual_settings(results: Results) -> Settings:
    """Return each setting with the value that most recipes have; at a tie, the first such value."""
    of_recipes = [_settings(results, recipe) for recipe in results.study.recipes]
    usual = {}
    for key in dict.fromkeys(key for settings in of_recipes for key in settings):
        values = [settings.get(key) for settings in of_recipes]  # learner.lora.rank is there only with adapters
        usual[key] = max(values, key=values.count)
    return usual


def _settings(results: Results, recipe: str) -> Settings:
    """Return the settings of the recipe's runs, without those that tell runs apart and the recipe's own fields."""
    config = next(row.config for row in results.study.rows if row.recipe == recipe)
    apart = [*OF_THE_ROW, *(["optim.lr"] if results.study.trials else [])]
    return {k: v for k, v in flatten(public(config.model_dump(exclude={"recipe"}))).items() if k not in apart}


def _exceptions(results: Results, usual: Settings) -> str:
    """List the settings that differ for some recipes, changed fields of shipped recipes included."""
    exceptions = []
    for recipe in results.runs:
        settings = _settings(results, recipe)
        changed = {key: settings.get(key) for key, value in usual.items() if settings.get(key) != value}
        fields = public(results.runs[recipe][0].row.config.recipe.model_dump(exclude={"name"}), "recipe")
        shipped = RECIPES.get(recipe, Recipe()).model_dump()
        changed |= {f"recipe.{key}": value for key, value in fields.items() if value != shipped[key]}
        if changed:
            exceptions.append(f"`{recipe}`: " + ", ".join(f"{key}={value}" for key, value in changed.items()))
    return (
        "Some recipes use other settings: " + "; ".join(exceptions) + "."
        if exceptions
        else "All recipes use these settings."
    )


def _hub_data(results: Results) -> list[str]:
    """Name the commits of the hub's data sets, if there are any."""
    commits = (pair for run in results.all_runs for pair in commits_in(run.record.inputs).items())
    names = dict.fromkeys(f"`{name.partition('@')[0]}@{commit}`" for name, commit in commits)
    return [f"The data comes from the hub: {', '.join(names)}."] if names else []


def _probe(results: Results) -> list[str]:
    """Say what entropy and KL were measured on, if they were."""
    if all(results.scores("entropy", recipe) is None for recipe in results.runs):
        return []
    from megarl.learner.checks.evaluation_probe import PROBE_GROUPS  # imports Megatron

    return [
        f"Entropy (of the whole distribution) and KL are measured on the held-out samples of the first "
        f"{min(PROBE_GROUPS, results.problems)} held-out problems alone; KL is the log-probability minus that of the "
        "starting policy, averaged over tokens, or summed over a response."
    ]


def _flops(results: Results) -> list[str]:
    """Say how FLOPs were counted, if they were."""
    if all(results.scores("flops", recipe) is None for recipe in results.runs):
        return []
    tokens = "each sample that has a gradient, with its prompt; one whose advantage is 0 has none, unless the loss has "
    tokens += "a KL or entropy term"
    if results.counts_computed_tokens:
        tokens = "what it computed, which under run.track_kl includes samples whose advantage is 0"
    return [
        "FLOPs are calculated from token counts: 2 for each active parameter and generated token, 6 for an update (4 "
        "with LoRA), 2 for old log-probs, reference log-probs or values where the recipe needs them, and the critic's "
        f"updates. The learner's tokens are those of {tokens}. Attention, prefill, evaluations and the learning-rate "
        "search are not counted."
    ]


def model_name(results: Results) -> str:
    """Return the name of the model that the runs started from; of a hub model, with its commit."""
    return str(results.all_runs[0].record.config["model"]["path"])


def model_size(results: Results) -> str:
    if results.sizes is None:
        return "an unknown number of"
    count = results.sizes.all
    return f"{count / 1e6:.1f}M" if count < 1e9 else f"{count / 1e9:.1f}B"
