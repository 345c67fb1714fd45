"""The rules that stop a run which learns nothing: its reward gives no verdicts, or its steps make no updates.

Each rule waits for so many groups that a healthy run, of any batch size and length, is stopped with a chance below
FALSE_ALARM. A streak can begin at every step, so one that begins later has to be longer. Prompts come in random order;
without data.shuffle, a streak must also cover all of them.
"""

from collections import Counter, defaultdict
from collections.abc import Sequence
from typing import Any

from megarl.config import Config
from megarl.config.tasks import about
from megarl.rewards.tally import tally
from megarl.rewards.unscored import FINISHED
from megarl.runtime.chance import chance_at, trials_without
from megarl.runtime.messages.harmful import Harmful
from megarl.runtime.messages.log import is_first
from megarl.runtime.messages.terminal import harmful
from megarl.types import Metrics, Rollout, SampleGroup

STEPS_WITHOUT_VERDICT = 3
STEPS_WITHOUT_UPDATE = 10
# What a healthy run has at least, in every step:
SHARE_WITH_VERDICT = 0.1  # of each task's groups that its reward sees
SHARE_WITH_ADVANTAGE = 0.02  # of its groups
SHARE_APPLIED = 0.9  # of the steps that have an advantage
_IDLE = "idle steps"  # the name of that streak; the others have those of their tasks


class StopRules:
    """Counts consecutive steps in `state`, which checkpoints hold, so that a resumed run counts on.

    The rules are checked after a step. A run that is resumed after a fix therefore gets a step to show that it works.
    """

    def __init__(self, config: Config, state: dict[str, Any]) -> None:
        self._config, self._state = config, state
        state.setdefault("idle_steps", 0)  # consecutive steps without an update
        state.setdefault("wasted_steps", 0)  # those of them that had an advantage
        state.setdefault("steps", 0)  # that the run has done
        state.setdefault("first_prompts", {})  # streak -> those of its first step, until one has come again
        state.setdefault("failing", {})  # task -> its consecutive steps without a verdict, their groups, and a reason
        state.setdefault("score_ranges", {})  # task without a notion of correctness -> its lowest and highest score

    @property
    def idle_steps(self) -> int:
        return int(self._state["idle_steps"])

    def count(self, step: int, rollout: Rollout, metrics: Metrics, has_advantage: bool) -> None:
        """Count a step, from 0. `has_advantage`: whether any sample in its loss had a nonzero advantage."""
        by_task = defaultdict[str, list[SampleGroup]](list)
        for group in (*rollout.groups, *rollout.replaced):
            by_task[group.prompt.task].append(group)
        self._state["steps"] = step + 1
        is_solved = True
        for task, groups in by_task.items():
            self._count_verdicts(task, groups)
            is_solved &= self._is_solved(task, groups)
        if is_solved or self._has_update(metrics, has_advantage):
            self._state["idle_steps"] = self._state["wasted_steps"] = 0
        elif not self._config.recipe.needs_critic or step >= self._config.critic.head_start_steps:
            self._state["idle_steps"] += 1
            self._state["wasted_steps"] += has_advantage
            self._follow_order(_IDLE, self.idle_steps, rollout.groups)

    def check(self) -> None:
        """Raise HarmfulFinding if the steps so far break a rule that run.accept doesn't name."""
        config = self._config
        for task, (steps, groups, reason) in self._state["failing"].items():
            if config.learns_from_rewards and self._lacks_verdicts(task, steps, groups):
                self._report(
                    Harmful.NO_VERDICTS,
                    about(task, f"no response of the last {steps} steps got a verdict, mostly because of: {reason}")
                    + "; fix the reward or the environment and continue with --resume (run.accept_code allows edited "
                    "code)",
                )
        if self._lacks_updates():
            self._report(
                Harmful.NO_UPDATES,
                f"the last {self.idle_steps} steps made no update: their samples had no advantage or were filtered "
                "out, or their gradients were zero or refused; read samples/, and start a run or stage (run.init_from) "
                "with easier problems in data.train, a higher schedule.samples_per_prompt or "
                "rollout.max_response_tokens, or a reward.correct_at that right answers reach",
            )

    def _lacks_verdicts(self, task: str, steps: int, groups: int) -> bool:
        chance = self._chance_of_streak(steps) / len(self._config.of_tasks)
        is_unlikely = groups >= trials_without(SHARE_WITH_VERDICT, chance)
        return steps >= STEPS_WITHOUT_VERDICT and is_unlikely and task not in self._state["first_prompts"]

    def _lacks_updates(self) -> bool:
        """Whether too many groups have had no advantage, or too many steps have made nothing of theirs."""
        steps, chance = self.idle_steps, self._chance_of_streak(self.idle_steps) / 2
        if self._state["wasted_steps"] >= max(trials_without(SHARE_APPLIED, chance), STEPS_WITHOUT_UPDATE):
            return True
        groups = (steps - self._state["wasted_steps"]) * self._config.schedule.prompts_per_step
        is_unlikely = groups >= trials_without(SHARE_WITH_ADVANTAGE, chance)
        return steps >= STEPS_WITHOUT_UPDATE and is_unlikely and _IDLE not in self._state["first_prompts"]

    def _chance_of_streak(self, steps: int) -> float:
        """Return what a rule may risk on the streak of the last `steps` steps."""
        return chance_at(max(self._state["steps"] - steps, 0) + 1)

    def _follow_order(self, streak: str, steps: int, groups: Sequence[SampleGroup]) -> None:
        """In a fixed order, a streak has covered all prompts once one of its first has come again."""
        first_prompts, prompts = self._state["first_prompts"], [group.prompt.id for group in groups]
        if steps == 1 and not self._config.data.shuffle:
            first_prompts[streak] = prompts
        elif {*prompts}.intersection(first_prompts.get(streak, ())):
            del first_prompts[streak]

    def _report(self, finding: Harmful, message: str) -> None:
        if finding not in self._config.run.accept or is_first((finding, self)):
            harmful(finding, message)

    def _count_verdicts(self, task: str, groups: Sequence[SampleGroup]) -> None:
        """Truncated and empty responses show nothing about the reward, which hasn't seen them."""
        samples = [sample for group in groups for sample in group.drawn]
        failing = self._state["failing"]
        reasons = Counter(sample.reason or "the reward abstains" for sample in samples if not sample.status.is_verdict)
        if any(sample.status in FINISHED for sample in samples):
            failing.pop(task, None)
        elif reasons:
            steps, group_count, _ = failing.get(task, (0, 0, ""))
            failing[task] = [steps + 1, group_count + len(groups), " ".join(reasons.most_common(1)[0][0].split())]
            self._follow_order(task, steps + 1, groups)

    def _is_solved(self, task: str, groups: Sequence[SampleGroup]) -> bool:
        """Whether all responses are right. Without a notion of correctness, right is the highest of varying scores."""
        samples = [sample for group in groups for sample in group.drawn if sample.has_score]
        if not samples:
            return False
        if groups[0].has_correctness:
            return tally(samples).pass_rate == 1
        scores = [sample.reward for sample in samples]
        seen = [*scores, *self._state["score_ranges"].get(task, ())]
        self._state["score_ranges"][task] = [min(seen), max(seen)]
        return min(seen) < max(seen) == min(scores)

    def _has_update(self, metrics: Metrics, has_advantage: bool) -> bool:
        """Whether a step has learned. An entropy bonus or a KL to the initial policy doesn't count."""
        config, recipe = self._config, self._config.recipe
        is_applied = metrics["updates/count"] > metrics.get("updates/refused", 0)
        has_teacher = config.model.reference or any(task.teacher for task in config.trained_tasks.values())
        has_teacher = has_teacher or bool(recipe.teacher_prompt and recipe.kl_coef)
        needs_no_advantage = recipe.needs_critic or recipe.token_objective or has_teacher or not recipe.reward_coef
        return bool(is_applied and metrics.get("optim/grad_norm_max") and (has_advantage or needs_no_advantage))
