"""Run a case through the command line, check its properties, and reduce a case that fails."""

import contextlib
import functools
import io
import json
import os
import random
import shlex
import shutil
import socket
import sys
import tempfile
from pathlib import Path

import mock_teacher
import oracle
from small_runs import rows_of
from vision_models import TORCHVISION
from whole_runs import megarl

from generated import inputs, on_gpus, properties
from generated.cases import PLAIN
from generated.factors import FACTORS
from generated.settings import FIRST_STEPS, Contradiction, DeadEnd, Refused, Settings
from megarl.config.load import load_job
from megarl.types import UserError

CHECKS = ("refusal", "finishing", "health", "outputs", "epochs", "leftovers", "oracle", "resume")  # in their order
NEW_ORDER = ("data.train", "run.seed")
KEPT = {"run.keep_every": 1, "run.checkpoint_format": "auto", "run.profile_steps": None}
HOOKS = Path(__file__).parents[1] / "support/without_torchvision"


class Violation(Exception):
    def __init__(self, check, lines):
        super().__init__(f"{check}: " + "\n  ".join(lines[:4]))
        self.check = check


class Enough(Exception):
    """The trial's last check has passed."""


@functools.cache
def reserved_port(pid):
    """A socket whose port the kernel gives to nobody else, and on which the runs of a process's trials can listen."""
    held = socket.socket()
    held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    held.bind(("127.0.0.1", 0))
    return held


class Trial:
    """A case in a folder of its own. `cache` keeps models between trials; `until` names the last check."""

    def __init__(self, case, folder, cache, variants=None, until=CHECKS[-1]):
        self.case, self.folder, self.cache, self.until = case, folder, cache, until
        self.settings = Settings(case, variants)
        self.unchecked = []  # by the oracle
        self.commands = []  # that repeat it
        self._judge, self._begun, self._finished = "http://127.0.0.1:9/v1", None, {}
        self._teacher = self._judge

    def run(self):
        """Raise Violation for the first property that doesn't hold."""
        with (
            inputs.judge() as self._judge,
            mock_teacher.teacher(self.folder) as self._teacher,
            tempfile.TemporaryDirectory() as temporary,
        ):
            self._temporary = Path(temporary)
            try:
                first, whole = self.settings.negotiate(self._start)
            except DeadEnd as end:
                raise Violation("refusal", [str(end)]) from None
            with contextlib.chdir(self.folder), contextlib.suppress(Enough):
                self._check_run(first, whole, self._temporary)
                self._check("oracle", self._replay(whole))
                self._check("resume", self._resume(first, whole))

    def refusal(self):
        """The line with which megarl refuses the settings as they are; None if they run."""
        with tempfile.TemporaryDirectory() as temporary:
            self._temporary = Path(temporary)
            try:
                self._start()
            except Refused as refused:
                return str(refused)
        return None

    def arguments(self, settings):
        values = {"JUDGE": self._judge, "PORT": str(reserved_port(os.getpid()).getsockname()[1])}
        values |= {"TEACHER": self._teacher, "PYTHON": os.path.realpath(sys.executable)}  # without the venv's packages
        texts = {key: value if isinstance(value, str) else json.dumps(value) for key, value in settings.items()}
        return [f"{key}={values.get(text, text)}" for key, text in texts.items() if not key.startswith("+")]

    def _config(self, settings):
        try:
            with contextlib.redirect_stderr(io.StringIO()):
                job = settings.get("+command", "train")
                return load_job(job, inputs.base_config(self.cache), self.arguments(settings))
        except UserError as error:
            raise Contradiction(str(error).splitlines()[0]) from None

    def configs(self):
        """Name -> config of each stage. These checks cost no process."""
        return {name: self._config(settings) for name, settings in self.settings.stages().items()}

    def _start(self):
        """Run each stage, and return (the first or None, the last). A stage that is refused keeps the one before."""
        stages, configs = self.settings.stages(), self.configs()
        if self._begun != (begun := (self.settings.variants, stages.get("first"))):
            shutil.rmtree(self.folder, ignore_errors=True)
            inputs.write_inputs(self.folder, stages["whole"], self.cache)
            self._begun, self._finished, self.commands = begun, {}, []
        for name, settings in stages.items():
            if name not in self._finished:
                done = self._launch(name, settings)
                if done.returncode:
                    if lines := [*properties.is_a_refusal(done, self.folder / name)]:
                        raise Violation("finishing", lines)
                    self.commands.pop()
                    raise Refused(done.stderr.partition("megarl: error: ")[2].splitlines()[0])
                self._finished[name] = self._record(name, configs[name], settings, done)
        return self._finished.get("first"), self._finished["whole"]

    def _launch(self, name, settings, *flags, failpoint=""):
        command, arguments = settings.get("+command", "train"), [*self.arguments(settings), *flags]
        hooks = TORCHVISION if settings.get("data.images") else str(HOOKS)
        path = os.pathsep.join([hooks, *filter(None, [os.environ.get("PYTHONPATH")])])
        program, variables = "megarl", {"TMPDIR": str(self._temporary), "PYTHONPATH": path}
        if "+gpus" in settings:
            kind = on_gpus.KINDS[settings["+gpus"]]
            more, node = on_gpus.launch(self._config(settings), self.folder / "node")
            node["PYTHONPATH"] += f"{os.pathsep}{TORCHVISION}" * bool(settings.get("data.images"))
            arguments, variables = [*self.arguments(settings), *more, *flags], variables | node | kind
            program = "".join(f"{name}={value} " for name, value in kind.items())
            program += f"PYTHONPATH={HOOKS.parents[1]} python -m emulated_gpu --gpus {node['EMULATED_GPUS']} megarl"
        line = f"{program} {shlex.join([command, 'base.yaml', f'run.dir={name}', *arguments])}"
        self.commands.append(f"MEGARL_FAILPOINT='{failpoint}' " * bool(failpoint) + line)
        hung = 1500 if "+gpus" in settings else max(300, 30 * settings.get("run.steps", 0))
        where = {"folder": self.folder, "variables": variables, "seconds": hung}
        return megarl(command, "base.yaml", name, *arguments, failpoint=failpoint, **where)

    def _record(self, name, config, settings, *attempts):
        printed = "".join(done.stdout + done.stderr for done in attempts)
        start, command = FIRST_STEPS * ("run.init_from" in settings), settings.get("+command", "train")
        return properties.Run(self.folder / name, config, command, printed, start, "+gpus" in settings)

    def _check(self, name, violations):
        if CHECKS.index(name) > CHECKS.index(self.until):
            raise Enough
        if lines := [*violations]:
            raise Violation(name, lines)

    def _check_run(self, first, run, temporary, name=None):
        self._check(name or "health", properties.is_healthy(run))
        self._check(name or "outputs", properties.has_all_it_asked_for(run))
        self._check(name or "outputs", properties.writes_documented_metrics(run))
        if run.command == "train":
            continues = first and not self.settings.variants["stage"]["+first"].keys() & NEW_ORDER
            stages = [first, run] if continues else [run]
            self._check(name or "epochs", properties.sees_each_prompt_once_an_epoch(stages, inputs.sizes(run.config)))
        self._check(name or "leftovers", properties.leaves_nothing(run, temporary))

    def _replay(self, run, failpoint=""):
        """In bf16 the oracle needs every checkpoint, so a run that keeps fewer is repeated, with its interruption."""
        stages, asked, name = self.settings.stages(), run.config.run, f"{run.folder.name}_kept"
        if run.config.model.precision != "bf16" or (asked.keep_every, asked.checkpoint_format) == (1, "auto"):
            yield from self._differences_from_oracle(run.folder)
            return
        settings = stages["whole"] | KEPT
        if "first" in stages and asked.checkpoint_format != "auto":
            settings["run.init_from"] = "first_kept"
            if not (self.folder / "first_kept").exists():
                self._launch("first_kept", stages["first"] | KEPT)
        if failpoint:  # the resume reads the case's own format
            self._launch(name, settings | {"run.checkpoint_format": asked.checkpoint_format}, failpoint=failpoint)
            if (self.folder / name / f"checkpoints/step_{asked.steps:06d}").exists():  # no step is left to resume
                return
        if (done := self._launch(name, settings, *["--resume"] * bool(failpoint))).returncode:
            yield f"the run with every checkpoint ended with {done.stderr[-1500:]}"
        else:
            yield from self._differences_from_oracle(self.folder / name)

    def _differences_from_oracle(self, folder):
        report = oracle.replay(folder)
        self.unchecked += report.unchecked
        yield from report.differences

    def _resume(self, first, whole):
        settings = self.settings.stages()["whole"]
        signal, phase = settings["+interrupt"]
        is_asked_to_stop = signal == "SIGTERM"
        failpoint = self._failpoint(whole, phase) + " term" * is_asked_to_stop
        ended = self._launch("resumed", settings, failpoint=failpoint)
        # Before the first step SIGTERM ends its rank at once, which the others report; in the last export it is late.
        is_early = is_asked_to_stop and ended.returncode == 1 and not any(self.folder.glob("resumed/samples/step_*"))
        if is_early:
            ended.stderr = ""
        elif "Traceback" in ended.stderr or ended.returncode not in ((0, 130) if is_asked_to_stop else (1,)):
            yield f"{signal} ended the run with status {ended.returncode}: {ended.stderr[-1500:]}"
            return
        is_mid_rollout = properties.has_unfinished_rollout(self.folder / "resumed")
        done = self._launch("resumed", settings, "--resume")
        if done.returncode:
            yield f"the resumed run ended with status {done.returncode}: {done.stderr[-1500:]}"
            return
        resumed = self._record("resumed", whole.config, settings, ended, done)
        resumed.resumed_mid_rollout = is_mid_rollout
        self._check_run(first, resumed, self._temporary if ended.returncode != 1 else None, "resume")
        yield from properties.is_as_uninterrupted(resumed, whole)
        if not resumed.is_reproducible:
            yield from self._replay(resumed, failpoint)

    def _failpoint(self, whole, phase):
        """A random rank, and a random one of the times that it reaches this phase; else one of its updates."""
        rng, rows = random.Random(self.case.seed), rows_of(whole.folder / "metrics.jsonl")
        phase = "validation" if whole.command != "train" and phase == "evaluate" else phase
        timed = {"weight_round": "weight_sync", "saving": "checkpoint"}.get(phase, phase)
        times = sum(f"time/{timed}" in row for row in rows)
        times += bool(times) and phase in ("evaluate", "validation")  # before training
        times += phase == "export" and whole.command == "train" and whole.config.run.export
        phase, times = (phase, times) if times else ("update", len(whole.steps))
        ranks = whole.config.learner.world_size or whole.config.learner.fewest_ranks
        return f"rank {rng.randrange(ranks)} {phase} {rng.randint(1, times)}"


def reduced(trial, violation):
    """A trial that violates the same property with as many factors plain as possible, and its violation."""
    plain = {factor: FACTORS[factor][level][0] for factor, level in PLAIN.items()}
    chunks, folder = [[factor for factor in FACTORS if trial.settings.variants[factor] != plain[factor]]], trial.folder
    while chunks:
        chunk = chunks.pop()
        variants = trial.settings.variants | {factor: plain[factor] for factor in chunk}
        simpler = Trial(trial.case, folder.with_suffix(".reduced"), trial.cache, variants, violation.check)
        try:
            simpler.run()
        except Violation as found:
            if _is_alike(found, violation):
                shutil.rmtree(folder, ignore_errors=True)
                with contextlib.suppress(FileNotFoundError):  # the config was refused
                    simpler.folder.rename(folder)
                simpler.folder, trial, violation = folder, simpler, found
                continue
        shutil.rmtree(simpler.folder, ignore_errors=True)
        chunks += [chunk[: len(chunk) // 2], chunk[len(chunk) // 2 :]] if len(chunk) > 1 else []
    return trial, violation


def _is_alike(one, other):
    """Making a factor plain may cause a refusal of its own."""
    return one.check == other.check and (one.check != "refusal" or str(one)[-40:] == str(other)[-40:])


def describe(trial, violation):
    """The violation, and the commands that repeat it."""
    settings = trial.settings.stages()["whole"]
    refused = shlex.join(["megarl", settings.get("+command", "train"), "base.yaml", *trial.arguments(settings)])
    commands = [*trial.commands, *[refused] * str(violation).startswith("refusal")]
    return "\n".join([str(violation), f"cd {trial.folder}", *commands, f"case: {trial.case}"])
