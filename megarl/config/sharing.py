"""Where the learner can compute common prefixes once, and the branching episode that memory budgets assume."""

from megarl.config import Config
from megarl.config.learner import LearnerConfig
from megarl.models.architecture import Architecture

BRANCHES_PER_RESPONSE = 4


def layout_obstacle(learner: LearnerConfig, arch: Architecture | None, fused: bool) -> str | None:
    """Return why a model can't share prefixes in this layout; None if it can. `fused`: it has TE's layers."""
    if not learner.packing:
        return "learner.packing=false gives each context a row of its own"
    if learner.router_aux_loss:
        return "learner.router_aux_loss counts each response's prompt"
    if arch is None:
        return None
    heads = arch.num_attention_heads // learner.tensor_model_parallel_size
    if fused and heads < learner.context_parallel_size:
        return f"learner.context_parallel_size={learner.context_parallel_size} exceeds a TP rank's {heads} head(s)"
    return None


def recipe_obstacle(learner: LearnerConfig, rejection: str) -> str | None:
    if learner.replay_routes and rejection != "none":
        return "learner.replay_routes takes a prompt's routes from a response that recipe.rejection may reject"
    return None


def assumed_branches(task: Config) -> list[int]:
    """Return the tokens of each branch that an episode has beside a response of full length, in plans and rehearsals.

    They use up environment.max_tokens. Each is a quarter of the response limit, and ends a context of full length.
    """
    limit = task.rollout.max_response_tokens
    left, each = (task.environment.max_tokens or 0) - limit, -(-limit // BRANCHES_PER_RESPONSE)
    return [min(each, left - done) for done in range(0, left, each)]


def uncounted_branches(config: Config) -> list[str]:
    """Return a line on what the memory budget of a run without shared prefixes leaves out, if it has an environment."""
    counts = [len(assumed_branches(task)) for task in config.trained_tasks.values() if task.environment.setting]
    if not counts:
        return []
    return [
        f"Prefixes are not shared, and the budget covers {1 + max(counts)} full context(s) per episode. An agent that "
        "rewrites its history, retries or calls sub-agents puts one context per branch into a single micro-batch."
    ]
