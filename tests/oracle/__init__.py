"""An independent oracle for whole runs: it trains on a run's recorded samples again, and compares.

    report = replay(run_folder)  # in the folder where the run was started
    assert not report.differences, report.differences

The replay uses transformers in float64, torch's AdamW and the algorithms' definitions. Nothing here imports megarl. It
takes the run's word for the sampled tokens, an environment's tokens, the rewards and the prompts of each step, but
checks that every task and source has its share of them, and the score of each failure that a response has caused.

What a run must set and keep:

- The journal. A run deletes RUN/rollouts/step_*, so link each file to RUN.journal/step_000001.N first, with N counting
  up. `whole_runs.train` does. With run.init_from, the same holds for the earlier stages.
- `optim.eps` of about 1e-4, and learning rates of at least 1e-5 or so. Otherwise Adam amplifies the rounding of tiny
  gradients, or the weights' own rounding hides their change, and weights are reported as unchecked.
- In bf16: `run.checkpoint_format` auto or fully_reshardable, and best `run.keep_every=1`. Gradients are read from
  Adam's first moments, and the replay goes on from each checkpoint: the more there are, the tighter the comparison.
  Some choice of experts is always within bf16's rounding, so a small error of a MoE run is only reported as unchecked,
  unless its model uses all experts or the learner follows the engine's routes.
- For `megarl sft` and `dpo`, which record no samples: plain JSONL, JSON, CSV or Parquet files, with texts as answers.
- With `learner.router_aux_loss`: one data-parallel rank, and a `learner.micro_batch_tokens` that holds a whole update.

`comparison.py` says how tolerances and discontinuities are treated.
"""

import math
from pathlib import Path

from oracle.report import Report

__all__ = ["Report", "replay"]


def replay(folder: str | Path, last: float = math.inf) -> Report:
    """Replay the run in this folder, after its earlier stages. After step `last`, only counts are compared."""
    from oracle.comparison import compare  # the definitions of the algorithms need neither torch nor transformers
    from oracle.records import Run

    return compare(Run(Path(folder)), last)
