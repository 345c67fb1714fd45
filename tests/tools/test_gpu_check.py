"""The check for GPUs runs from end to end on CPU ranks, so that no typo waits for the cards."""

import json
import os
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch

ROOT = Path(__file__).resolve().parents[2]
pytestmark = pytest.mark.processes
PARTS = {"doctor", "nccl", "layouts", "long", "resume", "mfu", "fusions", "train", "updates", "speculation"}
PARTS |= {"engine", "quickstart", "learner", "fp8", "te", "kernels", "packing", "families", "long_engine"}
PARTS |= {"engine_options", "rates", "jobs:first_run", "jobs:sft", "jobs:qwen3_moe"}


def check(*arguments, **variables):
    """Its exit status, and what it printed."""
    command = [sys.executable, str(ROOT / "tools/gpu_check.py"), *map(str, arguments)]
    environment = {**os.environ, "CUDA_VISIBLE_DEVICES": "", **variables}
    done = subprocess.run(command, capture_output=True, text=True, timeout=2000, env=environment)
    return done.returncode, done.stdout + done.stderr


def on_two_nodes(folders, *arguments, **variables):
    with socket.create_server(("127.0.0.1", 0)) as free:
        variables |= {"NNODES": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free.getsockname()[1])}
    variables["GLOO_SOCKET_IFNAME"] = "lo"

    def node(rank):
        return check("--dry-run", "--ranks", 1, "--out", folders[rank], *arguments, NODE_RANK=str(rank), **variables)

    with ThreadPoolExecutor(2) as pool:
        return list(pool.map(node, (0, 1)))


def planted(folder, code):
    """Variables with which every rank of a part runs this code first."""
    folder.mkdir()
    (folder / "sitecustomize.py").write_text(f"import os\nRANK = os.environ.get('RANK')\n{code}\n")
    return {"PYTHONPATH": os.pathsep.join([str(folder), str(ROOT)])}


def parts_of(folder):
    return json.loads((folder / "gpu_check.json").read_text())["parts"]


@pytest.mark.full
def test_every_part_runs_on_a_cpu_and_holds_its_bars(tmp_path):
    only = ",".join(PARTS)  # the other jobs differ from these in settings for GPUs
    status, shown = check("--dry-run", "--only", only, "--minutes", 300, "--out", tmp_path)  # none may run out of time
    document = json.loads((tmp_path / "gpu_check.json").read_text())
    assert status == 0 and document["parts"].keys() == PARTS, shown
    assert {part["status"] for part in document["parts"].values()} == {"passed", "skipped"}, shown
    assert {name for name, of in document["parts"].items() if of["status"] == "skipped"} == {
        "engine_options",
        "speculation",
    }
    assert document["machine"]["device"] == "CPU"
    assert all(part["commit"] and part["versions"]["torch"] for part in document["parts"].values())
    results = {f"{part}: {r['name']}": r for part, of in document["parts"].items() for r in of["results"]}
    for name, result in results.items():
        assert result["holds"] is not False, name
        assert result.get("limit") is None or result["value"] <= result["limit"], name
    # What each part is for was measured, and only what truly needs the card was not.
    for name in (
        "kernels: linear_logprob V=1000 bfloat16: gradient by weight",
        "kernels: linear_loss V=1000 bfloat16: gradient by weight",
        "kernels: linear_logprob: log-prob error",
        "learner: bf16 padded: gradient, median of 4 recipes",
        "updates: toy, own layers: MFU",
        "jobs:first_run: first_run: it resumed from its checkpoint",
        "fp8: bf16 packed: gradient, median of 4 recipes",
        "engine: engine against learner, mean, after an update",
        "engine: weights after an update: load",
        "engine: engine against learner, mean, disaggregated: after an update",
        "quickstart: bf16: engine against learner",
        "train: 2 ranks: engine against learner",
        "nccl: 2 ranks: all-to-all is right",
        "layouts: DP=2, dense bf16 with overlap: update",
        "layouts: TP=2, dense bf16 with SP: gradient",
        "layouts: PP=2, dense bf16: gradient",
        "layouts: EP=2, MoE bf16: scored twice",
        "resume: MoE bf16, dp_reshardable: next update",
        "fusions: MoE bf16 against fp32: gradient",
        "mfu: toy, experts bf16: MFU",
    ):
        assert name in results
    skipped = {name for name, result in results.items() if "skipped" in result and "fit 2" not in result["skipped"]}
    needs_a_gpu = ("kernels: ", "engine_options: ", "speculation: ", "families: engines", "fp8", "on against off")
    other_skipped = {name for name in skipped if not any(word in name for word in needs_a_gpu)}
    assert other_skipped == {"te: attention", "updates: Transformer Engine", "layouts: EP=2, MoE bf16 with DeepEP"}
    assert results["learner: bf16 packed: gradient, median of 4 recipes"]["value"] > 0  # bars that something could miss
    assert "this says nothing about a GPU" in (tmp_path / "gpu_check.md").read_text()


@pytest.mark.full
def test_rounded_rope_frequencies_fail_the_long_sequence_in_every_layout(tmp_path):
    code = """
if RANK:
    from megarl.ops.rotary import Angles
    Angles.of = lambda places, frequencies, dtype, angles=Angles.of: angles(places, frequencies.bfloat16(), dtype)
"""
    status, shown = check("--dry-run", "--only", "long", "--out", tmp_path, **planted(tmp_path / "site", code))
    missed = {one["name"] for one in parts_of(tmp_path)["long"]["results"] if one["holds"] is False}
    assert status == 1 and {f"{layout}: late tokens" for layout in ("bf16", "CP=2, bf16")} <= missed, shown


def test_a_part_whose_time_is_up_is_stopped_and_the_next_one_runs(tmp_path):
    status, shown = check("--dry-run", "--only", "kernels,te", "--minutes", 0.02, "--out", tmp_path)
    parts = json.loads((tmp_path / "gpu_check.json").read_text())["parts"]
    assert status == 1 and list(parts) == ["te", "kernels"], shown
    assert all(part["status"].startswith("stopped after 1 s") for part in parts.values())
    assert all((tmp_path / f"gpu_check_files/{name}.log").exists() for name in parts)


def test_a_rank_that_dies_ends_its_part_and_its_log_is_in_the_one_file(tmp_path):
    code = "import time\nif RANK == '0': time.sleep(600)\nif RANK == '1': print('Xid 79', flush=True); os._exit(3)"
    status, shown = check("--dry-run", "--only", "nccl", "--out", tmp_path, **planted(tmp_path / "site", code))
    part = parts_of(tmp_path)["nccl"]
    assert status == 1 and part["status"].startswith("ended with 3") and part["logs"] == ["Xid 79\n"], shown


@pytest.mark.full
def test_two_nodes_make_one_job_and_one_file_and_leave_other_files_alone(tmp_path):
    (tmp_path / "checkpoints").mkdir()
    for file in (own := [tmp_path / name for name in ("checkpoints/mine", "reference.pt", "nccl.log")]):
        file.write_text("the user's")
    ends = on_two_nodes([tmp_path] * 2, "--only", "nccl,resume")
    assert [status for status, _ in ends] == [0, 0], ends
    assert all(file.read_text() == "the user's" for file in own)
    assert json.loads((tmp_path / "gpu_check.json").read_text())["machine"]["nodes"] == 2
    held = [result["name"] for part in parts_of(tmp_path).values() for result in part["results"] if result["holds"]]
    assert {"2 ranks: all-reduce is right", "dense bf16, dp_reshardable: next update"} <= set(held)


@pytest.mark.full
def test_a_rank_that_dies_on_another_node_ends_the_part_on_all(tmp_path):
    variables = planted(tmp_path / "site", "if RANK == '1': os._exit(3)")
    ends = on_two_nodes([tmp_path] * 2, "--only", "nccl", **variables)
    assert [status for status, _ in ends] == [1, 1] and "nccl.1.log" in parts_of(tmp_path)["nccl"]["status"], ends


@pytest.mark.full
def test_nodes_without_a_shared_folder_are_refused(tmp_path):
    for status, shown in on_two_nodes([tmp_path / "a", tmp_path / "b"]):
        assert status == 2 and "name one that all nodes share" in shown


@pytest.mark.full
def test_a_missing_reduction_of_small_gradients_is_found_by_name(tmp_path):
    code = """
if RANK:
    import sys, megarl.learner, megatron.core.distributed
    module = sys.modules["megatron.core.distributed.finalize_model_grads"]
    module._allreduce_non_tensor_model_parallel_grads = lambda *_: None
"""
    status, shown = check("--dry-run", "--only", "layouts", "--out", tmp_path, **planted(tmp_path / "site", code))
    missed = {one["name"]: one for one in parts_of(tmp_path)["layouts"]["results"] if one["holds"] is False}
    assert status == 1 and all(name.startswith("TP=2") for name in missed), shown
    assert "norm" in missed["TP=2, dense bf16 with SP: gradient"]["where"]


@pytest.mark.parametrize(
    ("variables", "said"),
    [
        ({"NNODES": "two"}, "NNODES=two is not a number"),
        ({"NNODES": "2", "NODE_RANK": "2"}, "needs NODE_RANK"),
        ({"NNODES": "2", "NODE_RANK": "1", "MASTER_ADDR": ""}, "needs MASTER_ADDR"),
    ],
)
def test_a_job_whose_variables_are_incomplete_is_refused_in_one_line(tmp_path, variables, said):
    status, shown = check("--dry-run", "--out", tmp_path / "out", **variables)
    assert status == 2 and said in shown and len(shown.splitlines()) == 1 and not (tmp_path / "out").exists()


def test_an_unknown_part_is_refused():
    status, shown = check("--dry-run", "--only", "kernels,engines")
    assert status == 2 and "engines is not a part" in shown


@pytest.mark.skipif(torch.cuda.is_available(), reason="there is a GPU")
def test_without_a_gpu_the_check_says_what_runs_here():
    status, shown = check()
    assert status == 2 and "--dry-run" in shown and len(shown.splitlines()) == 1
