"""What to prepare from which source, and the names of the files that result."""

from dataclasses import dataclass
from pathlib import Path

from megarl.config import DataConfig, RewardConfig
from megarl.config.environment import EnvironmentConfig
from megarl.data.benchmarks import ProblemSet


@dataclass(frozen=True)
class Preparation:
    """What to prepare from which source."""

    source: str
    out: Path
    problem_set: ProblemSet  # its layouts; for a source on the hub also subset and split
    limit: int | None = None  # rows to read
    decontaminate: tuple[str, ...] = ()  # evaluation sets, named as in data.eval
    ngram: int | None = None  # also drop the problems that share runs of so many words with an evaluation problem
    evaluation: Path | None = None  # folder of a megarl eval on the same problems
    pass_rate: tuple[float, float] = (0.01, 0.99)  # a problem is dropped if its pass rate there is outside this
    eval_fraction: float = 0.0
    seed: int = 0
    prompts: DataConfig | None = None  # template and length limit of prompts; None: no prompt is too long
    tokenizer: str | None = None
    reward: RewardConfig | None = None  # that rows are checked against; None: math, or code for rows without answers
    keeps_all_columns: bool = False  # a function of the user's may read any
    environment: EnvironmentConfig | None = None

    @property
    def compares(self) -> bool:
        """Whether the kept rows are compared with evaluation problems, for which they are written twice."""
        return bool(self.decontaminate or self.eval_fraction)

    def beside(self, kind: str) -> Path:
        return self.out.with_suffix(f".{kind}")

    @property
    def files(self) -> dict[str, Path]:
        return {
            "train": self.out,
            "eval": self.beside("eval.jsonl"),
            "dropped": self.beside("dropped.jsonl"),
            "manifest": self.beside("manifest.json"),
        }
