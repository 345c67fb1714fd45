"""Train and evaluate the runs of plan.md that have no stored result, on one core, and print the report.

    python -m examples.mawps.study {pilot,seeds} --mawps SOURCE --svamp SOURCE [section.key=value ...]

A source is a file, or a hub data set as NAME:SPLIT+SPLIT. The same command continues after an interruption; an
unfinished training starts again, so that its CPU time is that of one attempt.
"""

import argparse
import json
import os
import random
import shutil
import subprocess
import sys
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil

from examples.mawps import problems, report
from examples.mawps.problems import Problem
from megarl.config import Config, load_config
from megarl.run.metrics_file import read_metrics
from megarl.runtime.files import write_whole
from megarl.runtime.memory import LARGE_PAGES
from megarl.runtime.processes import kill_tree
from megarl.samples.reader import evaluation_file, read_samples
from megarl.samples.table import by_prompt
from megarl.types import UserError

CONFIG, TRL = "examples/mawps/rl.yaml", Path(sys.prefix, "trl")
COMMANDS = {"megarl": ["-m", "megarl", "train"], "trl": ["-m", "examples.mawps.trl_grpo"]}
POLL_SECONDS = 0.5


def cpu_seconds_until(command: list[str], variables: dict[str, str], paths: list[Path]) -> list[float]:
    """Run the command, and return the CPU time that it and its descendants had used when each path appeared."""
    process = subprocess.Popen(command, env=os.environ | variables)
    used, reached = {psutil.Process(process.pid): 0.0}, {}
    try:
        while process.returncode is None:
            time.sleep(POLL_SECONDS)
            with suppress(psutil.NoSuchProcess):
                used = dict.fromkeys(psutil.Process(process.pid).children(recursive=True), 0.0) | used
            for member in used:
                with suppress(psutil.NoSuchProcess):  # it keeps its last reading
                    used[member] = sum(member.cpu_times()[:2])
            process.poll()
            for path in filter(Path.exists, paths):
                reached.setdefault(path, round(sum(used.values()), 1))
    finally:
        if process.returncode is None:
            kill_tree(process, 10)
    if process.returncode:
        sys.exit(process.returncode)
    return [reached[path] for path in paths]


@dataclass
class Study:
    train: list[Problem]
    test: list[Problem]
    results: Path
    overrides: list[str]

    @property
    def config(self) -> Config:
        return load_config(CONFIG, self.overrides)

    def evaluate(self, folder: Path, *overrides: str) -> str:
        """Return a digit for each test problem: 1 if the greedy response is correct."""
        problems.write(data := folder.parent / "svamp.jsonl", self.test)
        settings = [*self.overrides, f"run.dir={folder}", f"data.eval={data}", f"data.train={data}", *overrides]
        if code := subprocess.run([sys.executable, "-m", "megarl", "eval", CONFIG, *settings]).returncode:
            sys.exit(code)
        groups = by_prompt(read_samples(evaluation_file(folder)))
        assert [group[0].prompt for group in groups] == [problem.question for problem in self.test]
        return "".join(str(sum(row.correct for row in group)) for group in groups)

    def baselines(self, counts: dict[str, int]) -> None:
        """Store the baselines, or check that the stored ones are of these problems and settings."""
        file, config = self.results / "baselines.json", self.config
        identity = {"problems": problems.fingerprint(self.train + self.test), "overrides": self.overrides}
        if file.exists():
            if not json.loads(file.read_text()).items() >= identity.items():
                raise UserError(f"{self.results} has results of other problems or settings; name another --results")
            return
        folder, rules = Path(config.run.dir) / "baselines", problems.fixed_rules(self.test)
        best_rule = max(rules, key=lambda name: sum(rules[name]))
        template = problems.with_examples(config.data.prompt_template, self.train)
        prompted = [f"data.prompt_template={template}", f"data.max_prompt_tokens={4 * config.data.max_prompt_tokens}"]
        correct = {
            report.BEFORE: self.evaluate(folder / "before"),
            report.PROMPTED: self.evaluate(folder / "prompted", *prompted),
            f"best fixed rule: `{best_rule}`": "".join(str(int(solved)) for solved in rules[best_rule]),
        }
        _store(file, identity | {"counts": counts, "correct": correct})

    def run(self, trainer: str, seed: int) -> None:
        file, config = report.result_file(self.results, trainer, seed), self.config
        if file.exists():
            return
        folder = Path(config.run.dir) / file.stem
        steps = [*range(config.run.export_every, config.run.steps + 1, config.run.export_every)]
        exports = [folder / f"train/exports/step_{step:06d}/hf" for step in steps]
        if not (folder / "cpu_seconds.json").exists():
            shutil.rmtree(folder, ignore_errors=True)
            problems.write(folder / "train.jsonl", random.Random(seed).sample(self.train, len(self.train)))
            settings = [f"run.dir={folder}/train", f"run.seed={seed}", f"data.train={folder}/train.jsonl"]
            command = [sys.executable, *COMMANDS[trainer], CONFIG, *self.overrides, *settings]
            variables = {}
            if trainer == "trl":
                variables["PYTHONPATH"] = os.pathsep.join(filter(None, [str(TRL), os.environ.get("PYTHONPATH")]))
                variables["GLIBC_TUNABLES"] = LARGE_PAGES  # as in megarl's processes
            _store(folder / "cpu_seconds.json", cpu_seconds_until(command, variables, exports))
        result = {
            "steps": steps,
            "cpu_seconds": json.loads((folder / "cpu_seconds.json").read_text()),
            "pass_rate": [round(row["reward/pass_rate"], 3) for row in read_metrics(folder / "train")],
            "correct": [self.evaluate(folder / export.parent.name, f"model.path={export}") for export in exports],
        }
        _store(file, result)
        shutil.rmtree(folder / "train/exports")  # 540 MB each


def _store(file: Path, values: Any) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    write_whole(file, json.dumps(values) + "\n")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("stage", choices=("pilot", "seeds"), help="the baselines and the pilot, or the ten runs too")
    parser.add_argument("--mawps", required=True, metavar="SOURCE")
    parser.add_argument("--svamp", required=True, metavar="SOURCE")
    parser.add_argument("--results", type=Path, default=report.RESULTS, help="the folder of the stored results")
    parser.add_argument("overrides", nargs="*", metavar="section.key=value", help="for rl.yaml")
    options = parser.parse_intermixed_args()
    if options.stage == "seeds" and not TRL.is_dir():
        raise UserError(f"{TRL} is missing; `make trl` installs TRL")
    os.sched_setaffinity(0, [max(os.sched_getaffinity(0))])  # for all children too
    os.environ.update(OMP_NUM_THREADS="1", TOKENIZERS_PARALLELISM="false")
    svamp = problems.read("--svamp", options.svamp)
    train, counts = problems.training_problems(problems.read("--mawps", options.mawps), svamp)
    study = Study(train, svamp, options.results, options.overrides)
    study.baselines(counts)
    study.run("megarl", report.PILOT_SEED)
    if options.stage == "seeds":
        if not report.pilot_passes(options.results):
            raise UserError("the pilot doesn't beat the three-example prompt, so the plan ends the study here")
        for seed in report.SEEDS:
            for trainer in report.TRAINERS:
                study.run(trainer, seed)
    print(report.text(options.results))


if __name__ == "__main__":
    try:
        main()
    except UserError as error:
        sys.exit(f"error: {error}")
