"""Where a config's engines get their drafts for speculative decoding from."""

from megarl.config.sections import Config
from megarl.models.drafter import USUAL_DRAFTS, DraftModel, read_drafter
from megarl.models.mtp import has_head


def drafter_of(config: Config) -> DraftModel | None:
    """Return the config's drafter, if any. Of a hub model, this fetches only the small files. Raises UserError."""
    return read_drafter(config.rollout.drafter) if config.rollout.drafter else None


def most_drafts(config: Config) -> int:
    """Return the most tokens that engines draft in a step, from any source; 0 without speculative decoding."""
    drafter = drafter_of(config)
    if config.rollout.speculative_tokens or not drafter:
        return config.rollout.speculative_tokens
    usual = USUAL_DRAFTS[drafter.method]
    return min(usual, drafter.block or usual)


def uses_head(config: Config) -> bool:
    """Return whether engines draft with an MTP head. Without one or a drafter, their drafts are n-grams."""
    return bool(config.rollout.speculative_tokens) and not config.rollout.drafter and has_head(config.model.path)
