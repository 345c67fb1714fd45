"""What `pip install .` brings elsewhere: the wheel runs the quick start's checks without the checkout."""

import ast
import os
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import built_wheel
import pytest
from packaging.requirements import Requirement

ROOT = Path(__file__).parents[2]
PROGRAM = """\
import megarl
from megarl.cli import main
from megarl.config import load_config
from megarl.loop.preflight import check_run

print(megarl.__file__)
main(["init", "quickstart"])
for config in ("quickstart", "quickstart.yaml"):
    check_run(load_config(config), "train", resume=False)
own = "recipe=grpo recipe.filter=mine:mixed recipe.advantage=mine:gdpo recipe.token_objective=mine:gspo"
check_run(load_config("quickstart", [*own.split(), "run.callbacks=[mine:curriculum]"]), "train", resume=False)
main(["train", "nowhere"])
"""


@pytest.mark.full
@pytest.mark.processes
def test_the_wheel_has_configs_model_and_tools_and_checks_the_quick_start_from_any_folder(tmp_path):
    installed, elsewhere = built_wheel.install(tmp_path), tmp_path / "elsewhere"
    elsewhere.mkdir()
    shutil.copy(ROOT / "examples/own_algorithm/mine.py", elsewhere)
    names = {str(file.relative_to(installed)) for file in installed.rglob("*")}
    (entry_points,) = installed.glob("*/entry_points.txt")
    assert "megarl = megarl.__main__:main" in entry_points.read_text().splitlines()
    assert {f"megarl/configs/{file.name}" for file in (ROOT / "configs").iterdir()} <= names
    assert {"megarl/commands/convert.py", "megarl/data/base_model/model.safetensors"} <= names
    assert "megarl/commands/report/browser/page.js" in names
    assert {"megarl/locks/verifiers.lock", "megarl/locks/reasoning-gym.lock"} <= names

    command, environment = [sys.executable, "-P", "-c", PROGRAM], os.environ | {"PYTHONPATH": str(installed)}
    done = subprocess.run(command, cwd=elsewhere, env=environment, capture_output=True, text=True, timeout=300)
    assert done.stdout.splitlines()[0] == str(installed / "megarl/__init__.py"), done.stderr
    assert (elsewhere / "quickstart.yaml").is_file() and done.returncode == 2
    assert (
        "config file nowhere does not exist; the built-in configs are" in done.stderr
        and done.stderr.count("\n") == done.stderr.count("is called with") + 1
    )


def test_every_package_that_megarl_imports_is_declared():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    asked = project["dependencies"] + [one for extra in project["optional-dependencies"].values() for one in extra]
    declared = {Requirement(one).name.replace("-", "_") for one in asked}
    imported = set()
    for file in ROOT.glob("megarl/**/*.py"):
        for node in ast.walk(ast.parse(file.read_text())):
            if isinstance(node, ast.Import):
                imported |= {alias.name.partition(".")[0] for alias in node.names}
            elif isinstance(node, ast.ImportFrom) and not node.level:
                imported.add(node.module.partition(".")[0])
    packages = {
        "megatron": "megatron_core",
        "yaml": "pyyaml",
        "PIL": "pillow",
        "ruamel": "ruamel.yaml",
        "fla": "fla_core",
    }
    packages |= {"openai_harmony": "oss_harmony", "xgrammar": "vllm"}  # which pins it
    packages |= {"mlflow": "mlflow_skinny", "zmq": "pyzmq"}
    needed = {packages.get(name, name) for name in imported - sys.stdlib_module_names - {"megarl"}}
    # verifiers, with Harbor and its HTTP client. Its pins contradict ours: see environment.python.
    of_another_interpreter = {"verifiers", "harbor", "httpx"}
    assert "torch" in needed and needed - declared == of_another_interpreter
