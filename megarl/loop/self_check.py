"""Before a run's first update: report the kernels that the learner has replaced, and check its backward pass."""

import random
import socket

from megarl.data.chat.tokenizer import load_tokenizer
from megarl.learner.checks.gradient_check import TOKENS, GradientCheck, check_gradient
from megarl.learner.learner import Learner
from megarl.loop.job import Job
from megarl.runtime.messages.log import CORRECTED, lasting_alarm
from megarl.runtime.phases import phase
from megarl.types import GuardError

_SHOWN = 3  # findings in a message
# A trained model's loss is smoother on text than on random tokens.
_SENTENCES = (
    "A train covers {0} km before noon and {1} km after it, so {0}+{1}={2} km in all.",
    "Of {2} pupils, {0} walk to school. How many don't? {2}-{0}={1}.",
    "Let x be the missing number. Then x+{1}={2}, which gives x={0}.",
    "The first jar holds {0} marbles. If the second holds {1}, there are {2} altogether.",
    "Check the result by subtracting: {2}-{1}={0}, as expected.",
    "After selling {1} tickets on Monday, the theatre still has {0} of its {2} seats free.",
)


class WrongGradient(GuardError):
    """Two texts have shown the same fault of the gradient."""


def check_learner(job: Job, learner: Learner, *, on_any_device: bool = False) -> None:
    """Raise WrongGradient if the gradient check fails. It runs only on GPUs, unless `on_any_device`. Collective."""
    log, mesh = job.log, job.mesh
    for replacement in learner.kernels.replacements:
        log.say(lasting_alarm(CORRECTED, replacement, name="kernel_replaced"))
    if not job.config.learner.gradient_check or not (on_any_device or mesh.device.type == "cuda"):
        return
    with phase("gradient_check") as checking:
        texts = mesh.broadcast(trial_texts(job.config.model.path) if mesh.rank == 0 else None)
        check = check_gradient(learner, texts)
    if not check.wrong:
        log.say(f"gradient check: {_summary(check, learner.kernels.shares)} ({checking.seconds:.0f} s)")
        return
    hosts = [*dict.fromkeys(mesh.gather(socket.gethostname()))]
    place = hosts[0] if len(hosts) == 1 else f"the {len(hosts)} hosts from {hosts[0]} to {hosts[-1]}"
    findings = "; ".join(check.wrong[:_SHOWN]) + f"; and {len(check.wrong) - _SHOWN} more" * (len(check.wrong) > _SHOWN)
    other = "model.precision=bf16" if job.config.model.precision == "fp8" else "learner.attention_backend=masked"
    raise WrongGradient(
        f"the gradient check failed on {place}: {findings}. Try other GPUs, or {other} "
        "(learner.gradient_check=false skips this check)"
    )


def trial_texts(model: str) -> list[list[int]]:
    """Return the token ids of two texts. Where a small vocabulary drops too much of one, other ids follow."""
    tokenizer, texts = load_tokenizer(model), []
    for seed in range(2):
        draw = random.Random(seed)
        terms = [(draw.randrange(100), draw.randrange(100)) for _ in range(TOKENS // 4)]
        text = " ".join(draw.choice(_SENTENCES).format(first, second, first + second) for first, second in terms)
        ids = [token for token in tokenizer(text, verbose=False).input_ids if token != tokenizer.unk_token_id]
        texts.append((ids + draw.choices(range(tokenizer.vocab_size), k=TOKENS))[:TOKENS])
    return texts


def _summary(check: GradientCheck, kernel_shares: list[float]) -> str:
    parts = []
    if ratios := check.passed.values():
        parts.append(f"{len(ratios)} groups of parameters pass, with ratios of {min(ratios):.2f} to {max(ratios):.2f}")
    if check.inconclusive:
        ratios_of_groups = ", ".join(f"{ratio:.2f} for {name}" for name, ratio in check.inconclusive.items())
        parts.append(f"inconclusive, with a ratio of {ratios_of_groups}")
    if not check.closest:
        return "inconclusive, as the loss is NaN or Inf"
    if check.unconfirmed:
        parts.append(f"on one of two texts, {check.unconfirmed[0]}")
    else:
        share = max([*kernel_shares, *(error.size / error.limit for error in check.closest.values())])
        parts.append(f"the comparisons reach {share:.0%} of their limits")
    if "layers" not in check.closest:
        parts.append("layers are not compared, for lack of GPU memory")
    return "; ".join(parts)
