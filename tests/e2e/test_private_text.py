"""A marker in every private input reaches no tracker, and no file that other users can read."""

import ast
import json
import os
import stat
import subprocess
import sys
from pathlib import Path

import pytest
from analysis_libraries import FOLDER, analysis  # noqa: F401

import megarl
from megarl.monitoring.alarm_rules import ALARMS

MARKER = "48172+96305"  # which the built-in tokenizer can write
CONFIG = f"""# {MARKER}
run: {{dir: public/run, steps: 2, wandb_project: sums, mlflow_experiment: sums, callbacks: ["mine:raise_alarms"]}}
model: {{path: built-in}}
data: {{train: rows.jsonl, eval: held_out.jsonl, max_prompt_tokens: 48}}
reward: {{name: "mine:score"}}
schedule: {{prompts_per_step: 16, samples_per_prompt: 4}}
rollout: {{max_response_tokens: 24}}
eval: {{samples_per_prompt: 2}}
"""
CODE = f"""
from megarl.runtime.messages.log import ADVICE, alarm, log, warning

def score(response, answer, note):
    if len(response) % 2:
        float(note)  # its exception quotes the column
    return float(len(response) % 4 == 0)

def raise_alarms():
    log("{MARKER}")
    log(warning(ADVICE, "{MARKER}"))
    for name in NAMES:
        log(alarm(ADVICE, "{MARKER}", name=name))
"""
COMMANDS = """
train mine.yaml
report public/run --out public/report.html
samples public/run --out public/samples.jsonl
prepare-data rows.jsonl --eval-fraction 0.2 --out public/prepared.jsonl
eval public/run run.dir=public/evaluation
eval public/run --responses public/run run.dir=public/regraded
convert to-hf public/run public/model
init built-in rows.jsonl --out public/written.yaml
"""


def alarm_names():
    """Return the expression that names the alarm in each call of the package, all of which must have one."""
    names = []
    for file in Path(megarl.__file__).parent.rglob("*.py"):
        text = file.read_text()
        for node in ast.walk(ast.parse(text)) if "alarm(" in text else ():
            if isinstance(node, ast.Call) and getattr(node.func, "id", "") in ("alarm", "lasting_alarm"):
                keywords = {keyword.arg: keyword.value for keyword in node.keywords}
                assert "name" in keywords, f"{file}, line {node.lineno}"
                names.append(keywords["name"])
    return names


def readable_by_others(folder):
    for path in folder.iterdir():
        if path.is_dir() and path.stat().st_mode & stat.S_IXOTH:
            yield from readable_by_others(path)
        elif path.is_file() and path.stat().st_mode & stat.S_IROTH:
            yield path


def test_an_alarms_name_is_a_constant_or_that_of_a_metric():
    computed = {ast.unparse(name) for name in alarm_names() if not isinstance(name, ast.Constant)}
    assert {name.replace('"', "'") for name in computed} == {"holding['metric']", "f'spike:{line.partition(' ')[0]}'"}


@pytest.mark.full
@pytest.mark.processes
def test_private_text_reaches_no_tracker_and_no_readable_file(analysis, tmp_path):  # noqa: F811
    """The reward raises a real alarm. A callback raises all others, each with the marker for its text."""
    names = {name.value for name in alarm_names() if isinstance(name, ast.Constant)} | {rule.metric for rule in ALARMS}
    inputs = {"mine.yaml": CONFIG, "mine.py": f"NAMES = {sorted(names)}\n{CODE}"}
    for name, numbers in {"rows.jsonl": range(10, 42), "held_out.jsonl": range(50, 54)}.items():
        rows = ({"question": f"{MARKER}+{n}=", "answer": f"{n + 3}", "note": MARKER} for n in numbers)
        inputs[name] = "".join(json.dumps(row) + "\n" for row in rows)
    for name, text in inputs.items():
        (tmp_path / name).touch(0o600)
        (tmp_path / name).write_text(text)
    (tmp_path / "public").mkdir()
    (tmp_path / "public").chmod(0o755)
    variables = {f"WANDB_{name}_DIR": str(tmp_path / "wandb") for name in ("CACHE", "CONFIG", "DATA")}
    variables |= {"WANDB_MODE": "offline", "WANDB_ERROR_REPORTING": "false", "MLFLOW_MODEL_CATALOG_URI": ""}
    variables |= {"MLFLOW_TRACKING_URI": f"sqlite:///{tmp_path}/mlflow.db", "MLFLOW_DISABLE_TELEMETRY": "true"}
    variables["PYTHONPATH"] = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(FOLDER)]))
    create = [sys.executable, "-c", "import mlflow; mlflow.MlflowClient().create_experiment('sums')"]  # its tables
    for command in [
        create,
        *([sys.executable, "-m", "megarl", *line.split()] for line in COMMANDS.split("\n") if line),
    ]:
        done = subprocess.run(
            command, cwd=tmp_path, env=os.environ | variables, umask=0o022, capture_output=True, text=True
        )
        assert done.returncode == 0, done.stdout[-2000:] + done.stderr[-4000:]

    assert len([*(tmp_path / "public").iterdir()]) > 8 and not [*readable_by_others(tmp_path / "public")]
    assert f"convert string to float: '{MARKER}'" in (tmp_path / "public/run/logs/megarl.log").read_text()
    wandb = b"".join(file.read_bytes() for file in tmp_path.glob("**/wandb/**/*") if file.is_file())
    mlflow = b"".join(file.read_bytes() for file in tmp_path.glob("mlflow.db*"))
    assert MARKER.encode() not in wandb + mlflow and not (tmp_path / "mlruns").exists()
    assert b"failed_verdicts failed=" in wandb and b"megarl.last_alarm" in mlflow and b"reward/mean" in mlflow
    assert all(name.encode() in wandb for name in names)
