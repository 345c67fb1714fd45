"""What of the Dockerfile and its locked environment can be seen without building it."""

import re
import tomllib
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).parents[2]
INSTALLED = ("gpu", "cluster", "wandb", "report")  # extras


def test_the_gpu_lock_pins_once_what_megarl_asks_for_and_within_its_ranges():
    lines = (ROOT / "requirements-gpu.lock").read_text().splitlines()
    pins = dict(re.fullmatch(r"([\w.-]+)==([\w.]+)", line).groups() for line in lines)
    assert len({canonicalize_name(name) for name in pins}) == len(lines) > 100
    versions = {canonicalize_name(name): version for name, version in pins.items()}

    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    asked = project["dependencies"] + [one for extra in INSTALLED for one in project["optional-dependencies"][extra]]
    for requirement in map(Requirement, asked):
        if not requirement.marker or requirement.marker.evaluate({"python_version": "3.14"}):
            assert requirement.specifier.contains(versions[canonicalize_name(requirement.name)]), requirement


def test_all_that_the_image_copies_is_here():
    copied = re.findall(r"^COPY (.+) \S+$", (ROOT / "Dockerfile").read_text(), re.MULTILINE)
    assert copied and all((ROOT / path).exists() for paths in copied for path in paths.split())


def test_the_image_installs_by_the_command_of_the_manual():
    steps = re.findall(r"^(?:RUN|COPY) .*", (ROOT / "Dockerfile").read_text(), re.MULTILINE)
    command = (ROOT / "docs/install.md").read_text().partition("## GPUs")[2].split("```")[1].splitlines()[-1]
    first, last = (place for place, step in enumerate(steps) if command in step)
    assert {"COPY requirements-gpu.lock .", "COPY tools/install_gpu.py tools/"} <= {*steps[:first]}
    assert steps[first].endswith("--dependencies-only") and last == len(steps) - 1
