"""Lines that `megarl plan` prints for shipped configs run on emulated GPUs, with a tiny model of the same family."""

import json

import pytest
from generated.on_gpus import NO_DYNAMO
from jobs import FEW, Job, faults_of
from published_models import MODELS

from megarl.cli import main
from megarl.config import load_config
from megarl.planner.gpus import GPUS
from megarl.planner.search import Layout, planned_architecture, planned_budget
from megarl.planner.speed_settings import pasted

pytestmark = [pytest.mark.processes, pytest.mark.full]


@pytest.mark.parametrize(
    ("name", "gpus", "tokens", "effect", "model", "expected"),
    [
        ("qwen3_4b", 2, 8192, "corrected", "qwen3 wide wide_heads", "rollout.kv_cache_dtype=fp8"),
        ("justrl_1_5b", 2, 1000, "corrected", "qwen2 wide", "rollout.weight_update=carry_over"),
        ("qwen3_5_4b", 1, 14000, "none", "qwen3_5 few_states mtp", "rollout.speculative_tokens=4"),
    ],
)
def test_a_printed_line_trains_as_the_oracle_does(
    emulated, tmp_path, capsys, name, gpus, tokens, effect, model, expected
):
    (tmp_path / "config.json").write_text(json.dumps(MODELS[name][1]))
    flags = f"--gpus {gpus} --gpu h200 --response-tokens {tokens} --json"
    main(["plan", name, f"model.path={tmp_path}", *flags.split()])
    lines = {line["effect"]: pasted(line["overrides"]) for line in json.loads(capsys.readouterr().out)[0]["faster"]}
    print(lines[effect])
    assert expected in lines[effect]
    config = load_config(name)  # the line holds only what differs from its layout and recipe
    layout = Layout(config, config, planned_budget(config, planned_architecture(str(tmp_path)), GPUS["h200"]), {}, None)
    shipped = {key: value for key, value in layout.settings.items() if key != "learner.expert_tensor_parallel_size"}
    settings = f"{NO_DYNAMO} {FEW} recipe={config.recipe.name} recipe.overlong=none {pasted(shipped)} {lines[effect]}"
    job = Job(model, gpus, settings, undecided="dt_bias|A_log")
    assert not (faults := "\n".join(faults_of(job, tmp_path / "job", tmp_path))), faults
