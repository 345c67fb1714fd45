"""Train the runs of the regime study (plan.md) that have no stored result.

    python examples/regime/train.py [chains] [stories] [section.key=value ...]

With study.results=null it trains all of them again. The same command continues after an interruption.
"""

import os
import subprocess
import sys
from pathlib import Path

from megarl.study.config import load_study
from megarl.study.search import with_rates

CHAINS, STORIES = "examples/regime/chains.yaml", "examples/regime/stories.yaml"
EASIER_SCALES = ("chains_25", "chains_0")
REINFORCE, DROPPING = "reinforce", "reinforce_drop_all_wrong"
# The overrides of the scales with the loss aggregation of the authors' code.
TOKEN_MEAN = [f"study.overrides.{recipe}.recipe.aggregation=token_mean" for recipe in (REINFORCE, DROPPING)]


def python(*arguments: str) -> None:
    if status := subprocess.run([sys.executable, *arguments]).returncode:
        sys.exit(status)


def chosen_rates(overrides: list[str]) -> list[str]:
    """Return the overrides that give each recipe the learning rate which the hardest level has chosen for it."""
    rates = {row.recipe: row.config.optim.lr for row in with_rates(load_study(CHAINS, None, overrides)).rows}
    return [f"study.overrides.{recipe}.optim.lr={rate}" for recipe, rate in rates.items()]


def train_chains(overrides: list[str]) -> None:
    python("examples/chains/task.py", "problems", "data/chains")
    python("-m", "megarl", "study", CHAINS, *overrides)
    for scale in EASIER_SCALES:
        python("-m", "megarl", "study", CHAINS, "--scale", scale, *chosen_rates(overrides), *overrides)
    python("-m", "megarl", "study", CHAINS, "--scale", "token_mean", *TOKEN_MEAN, *chosen_rates(overrides), *overrides)


def train_stories(overrides: list[str]) -> None:
    python("examples/stories/problems.py", "data/stories")
    python("-m", "megarl", "study", STORIES, *overrides)
    for scale in ("token_mean", "token_mean_seeds"):
        python("-m", "megarl", "study", STORIES, "--scale", scale, *TOKEN_MEAN, *overrides)


if __name__ == "__main__":
    os.chdir(Path(__file__).resolve().parents[2])
    parts = {"chains": train_chains, "stories": train_stories}
    names = [argument for argument in sys.argv[1:] if "=" not in argument]
    if not set(names) <= parts.keys():
        sys.exit(__doc__)
    for name in names or parts:
        parts[name]([argument for argument in sys.argv[1:] if "=" in argument])
