"""The micro-batch of sft and dpo on GPUs, and how rows that are longer than it fit."""

from collections.abc import Callable
from dataclasses import dataclass

from megarl.data.sft.limits import token_limits
from megarl.learner.checks.memory_trial import proven_micro_batch
from megarl.learner.learner import Learner
from megarl.learner.recomputation import accepts_full_recompute, can_begin_to_recompute
from megarl.planner.offline import SMALLEST_MICRO_BATCH
from megarl.runtime.messages.log import ADVICE, warning
from megarl.runtime.phases import phase


@dataclass(frozen=True)
class ProvenSizes:
    micro_batch: int  # tokens
    fitting_row: int  # tokens; above `micro_batch`, with recomputation
    kept_row: int  # the most tokens that the config allows
    sequences_per_row: int
    could_recompute: bool  # more than it does

    def announce(self, say: Callable[[str], object]) -> None:
        longer = "; an update with a longer row recomputes activations" if self.fitting_row > self.micro_batch else ""
        say(f"chosen for this GPU: micro_batch_tokens={self.micro_batch}{longer}")
        if self.fitting_row < self.kept_row:
            remedy = "set learner.recompute=full" if self.could_recompute else "use a layout of megarl plan"
            risk = (
                f"rows of up to {self.kept_row:,} tokens are kept, but one of more than {self.fitting_row:,} may not "
                f"fit this GPU; if there are any, {remedy}, or start a run with "
                f"data.max_sequence_tokens={self.fitting_row // self.sequences_per_row}"
            )
            say(warning(ADVICE, risk))


def settle_micro_batch(learner: Learner) -> ProvenSizes | None:
    """On GPUs, give the learner the largest micro-batch that fits, unless the config sets one. Collective.

    Which rows are kept doesn't depend on it, so a run may resume on other GPUs.
    """
    config = learner.config
    if learner.mesh.device.type != "cuda" or config.learner.micro_batch_tokens:
        return None
    longest = token_limits(config, "conversation").sequence
    sequences_per_row = 2 if config.run.job == "dpo" else 1
    kept_row = sequences_per_row * longest  # without packing, a pair is padded to its longer side
    if config.learner.packing:
        kept_row = min(kept_row, config.micro_batch_tokens)
    wanted = min(config.micro_batch_tokens, config.schedule.prompts_per_step * kept_row)  # no step has more
    smallest = SMALLEST_MICRO_BATCH  # the only size that has been checked against the memory
    sequence = min(longest, smallest)
    with phase("memory_trial"):
        tokens = proven_micro_batch(learner, wanted, smallest, sequence, first=smallest)
        fitting = tokens
        if tokens < kept_row and can_begin_to_recompute(config, learner.arch):
            learner.recompute_above = 0
            fitting = proven_micro_batch(learner, kept_row, tokens, sequence, first=tokens)
            learner.recompute_above = tokens
    learner.micro_batch_tokens = tokens
    recomputes = config.learner.recompute == "full" or learner.recompute_above is not None
    could_recompute = not recomputes and accepts_full_recompute(config, learner.arch)
    return ProvenSizes(tokens, fitting, kept_row, sequences_per_row, could_recompute)
