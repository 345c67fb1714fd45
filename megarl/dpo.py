"""Offline direct preference optimization: trains the learner on pairs of a chosen and a rejected response."""

from megarl.config import Config
from megarl.data.loading import LoadedData
from megarl.loop.offline import fit
from megarl.loop.preferences import Preferences, dpo_recipe
from megarl.loop.start import run_as_rank
from megarl.run.checked_run import CheckedRun
from megarl.runtime.messages.terminal import obeys_accept
from megarl.runtime.storage.guarded_folders import storage_policy


@storage_policy()
@obeys_accept
def dpo(config: Config, problems: LoadedData | None = None, resume: bool = False) -> None:
    """Minimise DPO's loss on the pairs of data.train; prompts_per_step pairs a step. Collective.

    `problems`, or else the config's, are used on rank 0, which sends each rank its pairs of a step. Raises Stopped
    after a save because of SIGTERM or a time limit.
    """
    run_as_rank(dpo_checked, config, "dpo", resume, problems)


def dpo_checked(given: Config, checked: CheckedRun | None, resume: bool) -> None:
    """Train a run that rank 0 has `checked`, and whose folder it holds. Collective."""
    fit(given.for_job("dpo"), checked, resume, dpo_recipe(given), Preferences)
