"""Reproduce the main table of arXiv 2504.11343: prepare the data, train its seven algorithms, report beside the paper.

    python examples/paper/main_table.py [section.key=value ...]

The overrides apply to configs/study_paper.yaml. The same command continues after an interruption.
"""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from megarl import cli
from megarl.data.benchmarks import TRAINING_SETS
from megarl.runtime.files import read_json
from megarl.study.config import load_study
from megarl.types import UserError

CONFIG = "study_paper"
NUMINA = "ScaleML-RLHF/numina_math"  # what the paper's scripts read


def preparation(source: str, preset: str | None, overrides: list[str]) -> list[str] | None:
    """Return the arguments of megarl that write data.train; None if an earlier call has. Raises UserError."""
    data = load_study(CONFIG, overrides=overrides).rows[0].config.data
    if not isinstance(data.train, str):
        raise UserError("data.train: name the file to prepare the problems in, and their source with --source")
    sets = {one.name: one.source for one in data.eval_sets}
    if not Path(data.train).exists():
        columns = ["--problem-column", "problem", "--answer-column", "answer"]
        reading = ["--preset", preset] if preset else [] if source in TRAINING_SETS else columns
        held_out = [f"{name}={of}" for name, of in sets.items()]
        return ["prepare-data", source, "--out", data.train, *reading, "--decontaminate", *held_out]
    file = Path(data.train).with_suffix(".manifest.json")
    manifest = read_json(file) if file.is_file() else {}
    name = TRAINING_SETS[source].hub if source in TRAINING_SETS else source
    without = manifest.get("decontamination", {}).get("sets", {})
    if manifest.get("source", {}).get("name") != name or without.keys() != sets.keys():
        raise UserError(
            f"data.train={data.train} was not prepared from {source} without {', '.join(sets)}; name another file"
        )
    return None


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--source", default=NUMINA, help="of the training problems; default: %(default)s")
    parser.add_argument("--preset", choices=TRAINING_SETS, help="the source's columns; default: problem and answer")
    parser.add_argument("overrides", nargs="*", metavar="section.key=value")
    options = parser.parse_intermixed_args(arguments)
    try:
        prepare = preparation(options.source, options.preset, options.overrides)
    except UserError as error:
        print(f"{parser.prog}: error: {error}", file=sys.stderr)
        sys.exit(2)
    if prepare:
        cli.main(prepare)
    cli.main(["study", CONFIG, *options.overrides])


if __name__ == "__main__":
    main()
