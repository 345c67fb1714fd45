"""Whether each task, and each source of a mixture, has had its share of a step's prompts."""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass

from oracle.prompts import Prompts, rows_in, sources_of
from oracle.records import Run


@dataclass(frozen=True, eq=False)
class Source:
    name: str  # as samples/ has it
    task: str
    file: str
    share: float  # of a step; they sum to 1
    prompts: Prompts


def sources(run: Run) -> list[Source]:
    """Those that the config trains on."""
    weights, found = {task: values.get("weight", 1.0) for task, values in run.tasks.items()}, []
    for task in filter(weights.get, weights):
        prompts = run.of_tasks[task]
        own = sources_of(prompts.data)
        for file, share in own.items():
            name = (task if len(own) == 1 else f"{task}/{file}") if task else file
            share *= weights[task] / sum(weights.values()) / sum(own.values())
            found.append(Source(name, task, file, share, prompts))
    return found


def has_shares(run: Run) -> bool:
    """Of `megarl sft`, the replay itself chooses the rows."""
    return not run.demonstrations and (len(run.tasks) > 1 or len(sources(run)) > 1)


def wrong_shares(run: Run, step: int) -> Iterator[str]:
    """A source's share of a step is rounded up or down. A replaced prompt's source gives the next one,
    and only a source that has none left may fall short."""
    count, known = run.config.schedule.prompts_per_step, {source.name: source for source in sources(run)}
    asked = [rows[0] for rows in run.groups(step)]
    for row in asked:
        if (source := known.get(row["set"])) is None or source.task != row.get("task", ""):
            yield f"{row['prompt_id']} is of {row['set']}, which has no share"
            return
        having = [one.name for one in known.values() if row["prompt"] in one.prompts.problems(one.file)]
        if having and source.prompts.problems(source.file) and source.name not in having:
            yield f"{row['prompt_id']} is a problem of {having[0]}, not of {source.name}"
    found = Counter(row["set"] for row in asked[:count])
    lacks = {name: count * source.share - found[name] for name, source in known.items()}
    if max(map(abs, lacks.values())) > 1 - 1e-9:
        short = [known[name] for name, lack in lacks.items() if lack > 1 - 1e-9] or [known[max(lacks, key=lacks.get)]]
        for source in (source for source in short if not is_used_up(run, step, source)):
            yield f"{source.name} has {found[source.name]} of {count} prompts, for a share of {source.share:.3g}"


def is_used_up(run: Run, step: int, source: Source) -> bool:
    """Whether all of its prompts may be in this step, retired or skipped."""
    recipe, data = run.config.recipe, source.prompts.data
    retires = recipe.retire_at or getattr(run.config.run, "callbacks", ())
    steps = range(run.start if retires else step, step + 1)
    used = {rows[0]["prompt_id"] for one in steps for rows in run.groups(one) if rows[0]["set"] == source.name}
    skipped = getattr(run.config.schedule, "skip_prompts", ())
    if not (skipped or retires or recipe.backfill == "resample"):
        return False
    rows = [row for file in source.file.split(" + ") for row in rows_in(file, data.train_split)[: data.train_limit]]
    fitting = sum(len(source.prompts.encoded(row)) <= data.max_prompt_tokens for row in rows)
    return len(used) + len(skipped) >= (fitting if rows else data.train_limit or float("inf"))
