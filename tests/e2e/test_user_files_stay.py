"""Every command that writes leaves a user's files as they are, follows the umask, and leaves no scratch behind."""

import json
import os
import stat
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.processes

MODEL = Path(__file__).parents[2] / "megarl/data/base_model"
SMALL = [
    "quickstart",
    "learner.world_size=1",
    "learner.tensor_model_parallel_size=1",
    "schedule.prompts_per_step=4",
    "data.eval_limit=2",
    "run.checkpoint_every=1",
    "run.keep_checkpoints=1",
]
SFT = [*SMALL, "data.train=rows.jsonl", "data.eval=null"]
EVERYWHERE = ("NOTES.md", ".hidden", "mine.safetensors", "1.partial", "step_best", "notes_1", "mine/notes.txt")
IN_A_RUN = (
    "converted/config.json",
    "hf.partial/model.safetensors",
    "config.yaml.partial",
    "inputs.json.partial",
    ".ranks",
    "adapter/README.md",
    "checkpoints/LATEST.partial",
    "checkpoints/step_best.partial/notes.txt",
    "checkpoints/step_000002.partial/notes.txt",
    "history/notes.txt",
    "logs/stalled/notes.txt",
    "profile/notes.txt",
    "rollouts/notes_1",
    "samples/step_best.jsonl",
)
UMASK = 0o027


class User:
    """Works in a folder, and checks all of it after each command."""

    def __init__(self, folder):
        self.folder, self.files = folder, {}
        self.write(
            "rows.jsonl", "".join(json.dumps({"question": f"{i}+1=", "answer": f"{i + 1}"}) + "\n" for i in range(8))
        )

    def write(self, name, text=None):
        file = self.folder / name
        if file not in self.files:
            file.parent.mkdir(parents=True, exist_ok=True)
            self.files[file] = text or f"the user's {name}"
            file.write_text(self.files[file])

    def plant(self, name, further=()):
        """Put files into the folder and all folders below it."""
        top = self.folder / name
        for folder in [top, *(path for path in top.rglob("*") if path.is_dir() and path.name != "mine")]:
            for file in EVERYWHERE:
                self.write(folder.relative_to(self.folder) / file)
        for file in further:
            self.write(f"{name}/{file}")

    def move(self, old, new):
        old, new = self.folder / old, self.folder / new
        old.rename(new)
        self.files = {new / f.relative_to(old) if f.is_relative_to(old) else f: text for f, text in self.files.items()}

    def run(self, *arguments, refused=False):
        before = set(self.folder.rglob("*"))
        command = [sys.executable, "-m", "megarl", *map(str, arguments)]
        done = subprocess.run(command, cwd=self.folder, umask=UMASK, capture_output=True, text=True, timeout=900)
        assert done.returncode == 2 * refused, done.stderr[-3000:]
        assert [str(f) for f, text in self.files.items() if not f.is_file() or f.read_text() != text] == []
        new = set(self.folder.rglob("*")) - before
        assert not (refused and new)
        assert [str(path) for path in new if ".megarl-" in path.name] == []
        modes = {path: stat.S_IMODE(path.stat().st_mode) for path in new}
        assert {str(p): oct(m) for p, m in modes.items() if m != (0o777 if p.is_dir() else 0o666) & ~UMASK} == {}


@pytest.fixture
def user(tmp_path):
    return User(tmp_path)


def steps_of(run):
    return [json.loads(line)["step"] for line in (run / "metrics.jsonl").read_text().splitlines()]


@pytest.mark.full
def test_sft_resumed_in_a_moved_folder(user):
    user.plant("old", IN_A_RUN)
    user.run("sft", *SFT, "run.dir=old", "run.steps=1")
    user.plant("old")
    user.move("old", "new")
    weights = (user.folder / "new/hf/model.safetensors").read_bytes()
    user.run("sft", "new/config.yaml", "run.steps=3", "--resume")
    assert steps_of(user.folder / "new") == [1, 2, 3] and not (user.folder / "old").exists()
    assert (user.folder / "new/hf/model.safetensors").read_bytes() != weights
    assert {file.parent.name for file in user.folder.glob("new/checkpoints/*/*.distcp")} == {"step_000003"}


@pytest.mark.full
@pytest.mark.parametrize("settings", [[], ["learner.lora.rank=2", "run.profile_steps=[1,2]"]], ids=["whole", "lora"])
def test_train_resume_report_and_status(user, settings):
    user.plant("run", IN_A_RUN)
    user.write("run/config.yaml", "# the user's own config\n")
    user.write("run/lock")
    user.run("train", *SMALL, *settings, "run.dir=run", "run.steps=1")
    for _ in range(2):  # the second time it only exports again
        user.plant("run")
        user.run("train", *SMALL, *settings, "run.dir=run", "run.steps=3", "--resume")
        user.run("report", "run")
    assert steps_of(user.folder / "run") == [0, 1, 2, 3]
    user.run("status", "run")
    user.write("page.html", "<!doctype html><title>mine</title>")
    user.run("report", "run", "--out", "page.html", refused=True)


@pytest.mark.full
def test_convert_eval_and_diff(user):
    user.plant(".", ["ckpt.partial/notes", ".convert_mine/notes", "taken/notes", "named.certificate.json"])
    for out in ("taken", "named", "."):
        user.run("convert", "to-megatron", MODEL, out, refused=True)
    user.run("convert", "to-megatron", MODEL, "ckpt")
    user.plant("ckpt")
    (user.folder / "disk").mkdir()
    (user.folder / "link").symlink_to("disk")
    user.run("convert", "to-hf", "ckpt", "link")
    assert (user.folder / "disk/model.safetensors").is_file()
    for _ in range(2):
        user.plant("results", IN_A_RUN)
        user.run("eval", *SMALL, "model.path=ckpt", "run.dir=results")
    user.run("diff", "ckpt", "--tokens", "2", "--prompt", "1+1=")


@pytest.mark.full
def test_study(user):
    study = ["study", "study_minimal", "--scale", "smoke", "study.dir=study", "study.recipes=[grpo]", "study.seeds=[0]"]
    study += ["run.steps=2", "data.eval_limit=4"]
    for name in ("report.md", "results.json", "plots/avg.png", "grpo/seed_0/train.log", "grpo/seed_0/row.json"):
        user.write(f"study/{name}")
        user.run(*study, refused=True)
        os.remove(file := user.folder / "study" / name)
        del user.files[file]
    user.plant("study/grpo/seed_0", IN_A_RUN)
    for again in ([], ["--report"]):
        user.plant("study")
        user.run(*study, *again)


@pytest.mark.full
def test_init_prepare_data_and_prove_resume(user):
    user.plant(".", ["quickstart.yaml", "mine.yaml", "data/a.manifest.json", "data/b.jsonl.partial", "proof/notes"])
    user.run("init", "quickstart", refused=True)
    user.run("init", MODEL, "rows.jsonl", refused=True)
    user.run("init", MODEL, "rows.jsonl", "--out", "new.yaml")
    user.run("prepare-data", "rows.jsonl", "--out", "data/a.jsonl", refused=True)
    user.run("prepare-data", "rows.jsonl", "--out", "data/b.jsonl")
    user.run("prove-resume", "new.yaml", "--out", "proof", refused=True)  # it writes to new folders only
