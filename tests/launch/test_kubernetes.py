"""launch/kubernetes.yaml, against what the script that it runs reads and against itself."""

import re
from pathlib import Path

import yaml

from megarl.cli import _parse

LAUNCH = Path(__file__).parents[2] / "launch"


def test_the_pods_run_torchrun_sh_with_variables_that_it_reads_and_that_fit_each_other():
    jobset = yaml.safe_load((LAUNCH / "kubernetes.yaml").read_text())
    (job,) = jobset["spec"]["replicatedJobs"]
    nodes = job["template"]["spec"]
    (container,) = nodes["template"]["spec"]["containers"]
    script, *arguments = container["command"]
    assert (LAUNCH.parent / script).samefile(LAUNCH / "torchrun.sh")
    options = _parse(arguments)
    assert options.command == "train" and options.resume and options.overrides[0].startswith("run.dir=/runs/")

    variables = {one["name"]: one.get("value") for one in container["env"]}
    assert variables.keys() <= set(re.findall(r"^#   (\w+)  ", (LAUNCH.parent / script).read_text(), re.MULTILINE))
    assert variables["NNODES"] == str(nodes["completions"]) == str(nodes["parallelism"])
    name, network = jobset["metadata"]["name"], jobset["spec"]["network"]
    assert variables["MASTER_ADDR"] == f"{name}-{job['name']}-0-0.{network['subdomain']}"


def test_the_pods_get_rdma_adapters_and_may_pin_memory_for_them():
    (job,) = yaml.safe_load((LAUNCH / "kubernetes.yaml").read_text())["spec"]["replicatedJobs"]
    (container,) = job["template"]["spec"]["template"]["spec"]["containers"]
    assert any(name.startswith("rdma/") for name in container["resources"]["limits"])
    assert "IPC_LOCK" in container["securityContext"]["capabilities"]["add"]
