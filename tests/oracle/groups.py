"""From everything that a step has sampled to the groups that it learns from: backfill and the greedy response."""

from oracle.credit import Sample, masked, mean
from oracle.drawn import Drawn
from oracle.report import Inconsistent


def learned_groups(r, schedule, sampled: list[list[Drawn]]) -> list[tuple[Drawn, Sample]]:
    """Each sample of the step's groups, with what `credit` needs of it. Raises Inconsistent."""
    count, size = schedule.prompts_per_step, schedule.samples_per_prompt
    if len(sampled) < count or len(sampled) > count * (r.backfill_rounds if r.backfill == "resample" else 1):
        raise Inconsistent(f"it has sampled {len(sampled)} prompts, with schedule.prompts_per_step={count}")
    for replaced in sampled[count:]:
        if not is_filtered(r, replaced):
            raise Inconsistent(f"the group of {replaced[0].name} was replaced, but no filter drops it")
    found = []
    for prompt, everything in enumerate(sampled[:count]):
        greedy = next((s for s in everything if s.index == "greedy"), None)
        drawn = own_samples(everything)
        if len(drawn) not in group_sizes(r, drawn, size) or (greedy is None) == (r.baseline == "greedy"):
            raise Inconsistent(f"the group of {drawn[0].name} has {len(everything)} samples, against its recipe")
        pool = mean([s.reward for s in drawn if s.valid])
        members = members_of(r, everything, size)
        passed = r.filter(members) if r.filter else members
        for s in members:
            valid, own = s.valid and (greedy is None or greedy.valid), sum(s.own)
            scores = {"pool": pool, "greedy": greedy and greedy.reward, "graded": s.reward, "limit": s.limit}
            sample = Sample(prompt, s.correct, own, valid, truncated=s.truncated, foreign=len(s.own) - own, **scores)
            sample.passed, sample.drawn = s in passed, s
            found.append((s, sample))
    return found


def own_samples(group: list[Drawn]) -> list[Drawn]:
    return sorted((s for s in group if s.index != "greedy" and not s.added), key=lambda s: s.index)


def members_of(r, group: list[Drawn], size: int) -> list[Drawn]:
    """Those of a prompt's samples that make its group."""
    drawn = own_samples(group)
    return [*(balanced(r, drawn, size) if r.backfill.startswith("adaptive") else drawn), *(s for s in group if s.added)]


def is_filtered(r, group: list[Drawn]) -> bool:
    if r.filter and not r.filter(group):
        return True
    if r.group_filter == "zero_variance":
        return len({s.reward for s in group if s.valid}) < 2
    correct = [s.correct for s in group if s.valid]
    all_wrong = r.group_filter in ("all_wrong", "both") and not any(correct)
    return not correct or all_wrong or (r.group_filter in ("all_correct", "both") and all(correct))


def right_and_wrong(r, drawn: list[Drawn]) -> tuple[list[Drawn], list[Drawn]]:
    counted = [s for s in drawn if s.valid and not masked(r, s)]
    return [s for s in counted if s.correct], [s for s in counted if not s.correct]


def group_sizes(r, drawn: list[Drawn], size: int) -> range:
    """How many samples the prompt may have had, given the verdicts of its first ones."""
    each = r.samples_per_round or size
    if r.backfill == "budget":  # up to four times an even share of the later rounds, if it was ever solved
        more = 4 * (r.backfill_rounds - 1) * each if any(s.correct for s in drawn[:each]) else 0
        return range(each, each + more + 1)
    rounds = 1
    while r.backfill.startswith("adaptive") and rounds < r.backfill_rounds:
        right, wrong = map(len, right_and_wrong(r, drawn[: rounds * each]))
        half_and_half = rounds * each >= size and min(right, wrong) >= size // 2
        if right >= size if r.backfill == "adaptive_positive" else half_and_half:
            break
        rounds += 1
    return range(rounds * each, rounds * each + 1)


def balanced(r, drawn: list[Drawn], size: int) -> list[Drawn]:
    """Reinforce-Ada's group: the first correct and the first wrong samples, as evenly as there are any."""
    right, wrong = right_and_wrong(r, drawn)
    right = right[: size if r.sample_filter == "positive" else max(size // 2, size - len(wrong))]
    uncounted = [s for s in drawn if not s.valid or masked(r, s)]
    return [*right, *wrong, *uncounted][:size]
