"""Each request of a real run to a real S3 server is cut off in turn, and the run is resumed without its folder.

One run goes through a proxy that makes every cut, and what the bucket holds after each is kept. A run then resumes from
each of these states. A request that only reads leaves the state as it was.
"""

import json
import re
import shutil
from typing import NamedTuple

import pytest
from cutting_proxy import cutting_proxy
from s3_server import BUCKET, WEED
from small_runs import metrics_of
from test_mirrored_runs import s3  # noqa: F401
from whole_runs import train

pytestmark = [pytest.mark.full, pytest.mark.processes, pytest.mark.needs(str(WEED))]
PREFIX, PARTS = f"{BUCKET}/cuts", 8
COMMON_CALLS = {"GET", "GET list-type", "HEAD", "PUT", "PUT x-amz-copy-source", "DELETE"}  # to Google, R2 and MinIO
CONFIG = f"""
run: {{steps: 3, checkpoint_every: 1, evaluate_every: 1, keep_checkpoints: 1, mirror: "s3://{PREFIX}"}}
model: {{path: built-in}}
data: {{train: rows.jsonl, validation: held_out.jsonl, max_prompt_tokens: 16}}
schedule: {{prompts_per_step: 4}}
optim: {{lr: 1.0e-2}}
"""


class Result(NamedTuple):
    metrics: list
    best: str
    checkpoints: set
    weights: dict  # of the mirror's export and checkpoints


def objects_in(server, known):
    """Return name -> contents. `known` has the contents by ETag."""
    entries = server.fs.find(PREFIX, detail=True)
    for name, entry in entries.items():
        if entry["ETag"] not in known or not entry["size"]:
            known[entry["ETag"]] = server.fs.cat_file(name)
    return {name: known[entry["ETag"]] if entry["size"] else b"" for name, entry in entries.items()}


def finish(server, folder, **variables):
    shutil.rmtree(folder / "run", ignore_errors=True)
    done = train("run.yaml", "run", "--resume", command="sft", folder=folder, variables=variables)
    objects = objects_in(server, {})
    assert objects[f"{PREFIX}/metrics.jsonl"] == (folder / "run/metrics.jsonl").read_bytes()
    assert "is damaged" not in done.stderr, done.stderr
    local = {path.name for path in folder.glob("run/checkpoints/step_*")}
    weights = {name: content for name, content in objects.items() if re.search(r"cuts/(hf/model|check.*distcp)", name)}
    return Result(metrics_of(folder / "run"), min(local), local, weights)


@pytest.fixture(scope="module")
def undisturbed(s3, tmp_path_factory):  # noqa: F811
    """The folder, the result, and each state of the bucket with the cut that has left it."""
    folder, states, known = tmp_path_factory.mktemp("cuts"), [], {}
    rows = {"rows": [(f"{n}+1=", "xxxx") for n in range(12)], "held_out": [("7+2=", r"\boxed{9}")]}  # so its loss rises
    for name, pairs in rows.items():
        lines = [json.dumps({"question": question, "answer": answer}) + "\n" for question, answer in pairs]
        (folder / f"{name}.jsonl").write_text("".join(lines))
    (folder / "run.yaml").write_text(CONFIG)

    def keep(cut):
        if (objects := objects_in(s3, known)) not in (state for _, state in states):
            states.append((cut, objects))

    with cutting_proxy(s3.variables["AWS_ENDPOINT_URL"], keep) as (url, calls):
        result = finish(s3, folder, AWS_ENDPOINT_URL=url)
    assert (
        {*calls} == COMMON_CALLS and result.checkpoints == {"step_000001", "step_000003"} and len(result.weights) == 3
    )
    print(f"{len(calls)} requests, {len(states)} states")
    return folder, result, states


@pytest.mark.parametrize("part", range(PARTS))
def test_every_resume_ends_with_the_undisturbed_runs_weights_metrics_and_best_checkpoint(s3, undisturbed, part):  # noqa: F811
    folder, expected, states = undisturbed
    assert sum("cut off" in cut for cut, _ in states) > 10
    for cut, objects in states[part::PARTS]:
        for name in s3.fs.find(PREFIX):
            s3.fs.rm_file(name)
        for name, content in objects.items():
            s3.fs.pipe_file(name, content)
        assert finish(s3, folder) == expected, cut
