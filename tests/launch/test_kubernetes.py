"""launch/kubernetes.yaml: against what its script reads, against itself, and its pods' command in test hosts."""

import json
import os
import re
import socket
import subprocess
import sys
from pathlib import Path

import pytest
import yaml
from cluster import OF_A_LAUNCHER
from published_models import shrunk_qwen
from stand_in_hub import lines

from megarl.cli import _parse

LAUNCH = Path(__file__).parents[2] / "launch"
IMAGE_FOLDER = re.findall(r"^WORKDIR (\S+)", (LAUNCH.parent / "Dockerfile").read_text(), re.MULTILINE)[-1]
# A new root with this machine's programs, the image's folder and the volume. Home and /dev/shm end with the pod.
POD = """
root=$1 volume=$2 mount_path=$3 folder=$4; shift 4
mount -t tmpfs none "$root"
for path in /*; do
    if [ -L "$path" ]; then cp -P "$path" "$root"
    elif [ -d "$path" ]; then mkdir "$root$path"; mount --rbind "$path" "$root$path"; fi
done
mkdir -p "$root$HOME" "$root$mount_path" "$root$IMAGE_FOLDER"
mount --bind "$volume" "$root$mount_path"
mount --bind "$CHECKOUT" "$root$IMAGE_FOLDER"
mount -t tmpfs none "$root/dev/shm"
echo "127.0.0.1 localhost $POD $MASTER_ADDR" > "$root/hosts"
mount --bind "$root/hosts" "$root/etc/hosts"
hostname "$POD"
exec chroot "$root" env -C "$folder" "$@"
"""


def test_the_pods_run_torchrun_sh_with_variables_that_it_reads_and_that_fit_each_other():
    jobset = yaml.safe_load((LAUNCH / "kubernetes.yaml").read_text())
    (job,) = jobset["spec"]["replicatedJobs"]
    nodes = job["template"]["spec"]
    (container,) = nodes["template"]["spec"]["containers"]
    script, *arguments = container["command"]
    script = Path(script).relative_to(IMAGE_FOLDER)
    assert (LAUNCH.parent / script).samefile(LAUNCH / "torchrun.sh")
    options = _parse(arguments)
    assert options.command == "train" and options.resume and options.overrides[0].startswith("run.dir=/runs/")

    variables = {one["name"]: one.get("value") for one in container["env"]}
    documented = re.findall(r"^#   (\w+)  ", (LAUNCH.parent / script).read_text(), re.MULTILINE)
    assert variables.keys() <= {*documented, "XDG_CACHE_HOME"}
    assert container["resources"]["requests"].keys() == {"cpu", "memory"}
    assert variables["NNODES"] == str(nodes["completions"]) == str(nodes["parallelism"])
    name, network = jobset["metadata"]["name"], jobset["spec"]["network"]
    assert variables["MASTER_ADDR"] == f"{name}-{job['name']}-0-0.{network['subdomain']}"


def test_the_pods_get_rdma_adapters_and_may_pin_memory_for_them():
    (job,) = yaml.safe_load((LAUNCH / "kubernetes.yaml").read_text())["spec"]["replicatedJobs"]
    (container,) = job["template"]["spec"]["template"]["spec"]["containers"]
    assert any(name.startswith("rdma/") for name in container["resources"]["limits"])
    assert "IPC_LOCK" in container["securityContext"]["capabilities"]["add"]


def run_pods(volume):
    """Run both pods to their end, on this machine's loopback; return their exit statuses and their output."""
    (job,) = yaml.safe_load((LAUNCH / "kubernetes.yaml").read_text())["spec"]["replicatedJobs"]
    (container,) = job["template"]["spec"]["template"]["spec"]["containers"]
    (mount_path,) = [mount["mountPath"] for mount in container["volumeMounts"] if mount["name"] == "runs"]
    (root := volume.with_name("root")).mkdir(exist_ok=True)
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    not_in_pods = re.compile(f"HF_HOME|HF_.*_CACHE|{OF_A_LAUNCHER.pattern}")
    variables = {name: value for name, value in os.environ.items() if not not_in_pods.fullmatch(name)}
    variables |= {"PATH": f"{sys.prefix}/bin:/usr/sbin:{os.defpath}", "VIRTUAL_ENV": sys.prefix, "HOME": "/pod_home"}
    variables |= {"IMAGE_FOLDER": IMAGE_FOLDER, "CHECKOUT": str(LAUNCH.parent), "MEGARL_TEST_FORKS": "0"}
    variables |= {"MASTER_PORT": str(port), "GLOO_SOCKET_IFNAME": "lo"}
    pods, logs = [], [volume.with_name(f"pod_{index}.log") for index in range(2)]
    for index, log in enumerate(logs):
        own = {variable["name"]: variable.get("value", str(index)) for variable in container["env"]}
        namespaces = ["unshare", "--mount", "--uts", "--pid", "--fork", "--mount-proc", "--kill-child"]
        command = [*namespaces, "sh", "-ec", POD, "pod", root, volume, mount_path, container["workingDir"]]
        with log.open("w") as output:
            streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
            environment = variables | own | {"POD": f"pod{index}"}
            pods.append(subprocess.Popen([*command, *container["command"]], env=environment, **streams))
    try:
        return [pod.wait(600) for pod in pods], "".join(log.read_text() for log in logs)
    finally:
        for pod in pods:
            pod.kill()


@pytest.mark.full
@pytest.mark.processes
@pytest.mark.needs("unshare", "chroot", root=True)
def test_the_pods_train_the_readmes_config_from_their_volume_and_download_nothing_after_a_restart(tmp_path, hub):
    readme = (LAUNCH.parent / "README.md").read_text()
    config = yaml.safe_load(re.search(r"```yaml\n(# mine.yaml.*?)```", readme, re.DOTALL)[1])
    hub.push(f"models/{config['model']['path']}", shrunk_qwen(tmp_path / "published", "qwen2_5_0_5b_gsm8k"))
    splits = "configs:\n- {config_name: main, data_files: [{split: test, path: test.jsonl}]}"
    held_out = lines({"question": "3+4?", "answer": "#### 7"}, {"question": "2+1?", "answer": "#### 3"})
    hub.push("datasets/openai/gsm8k", {"README.md": f"---\n{splits}\n---\n", "test.jsonl": held_out})
    (volume := tmp_path / "volume").mkdir()
    (volume / config["data"]["train"]).write_text(lines(*({"question": f"{n}+7?", "answer": n + 7} for n in range(8))))
    (volume / "mine.py").write_text("def score(response, ground_truth):\n    return len(response) % 2\n")
    config["schedule"]["prompts_per_step"] = 4
    config["rollout"] = {"max_response_tokens": 24}
    config["reward"] = {"name": "mine:score"}
    for steps in (1, 2):
        config["run"] = {"steps": steps}
        (volume / "config.yaml").write_text(json.dumps(config))
        hub.requests.clear()
        statuses, output = run_pods(volume)
        assert statuses == [0, 0] and f"step {steps}/{steps} " in output, output
        downloads = [request for request in hub.requests if re.match(r"GET .*/resolve/.*(safetensors|jsonl)", request)]
        assert len(downloads) == (2 if steps == 1 else 0), downloads
    assert "resuming from" in output and (volume / "first/hf/model.safetensors").is_file()
