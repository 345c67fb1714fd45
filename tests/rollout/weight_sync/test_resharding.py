"""After a sync from any learner layout, a real engine holds what vLLM loads from the export, bit for bit."""

import json
from pathlib import Path

import pytest
from model_families import DISTINCT
from tiny_models import make_model

pytestmark = [pytest.mark.processes, pytest.mark.full]

TP, PP, EP = ({f"{kind}_model_parallel_size": 2} for kind in ("tensor", "pipeline", "expert"))
LORA = {"lora": {"rank": 4}}
LAYOUTS = dict.fromkeys(DISTINCT, [TP, PP, TP | LORA]) | {
    "qwen2": [TP, PP, TP | LORA, {}],
    "qwen3_moe": [TP, PP, EP, TP | EP | {"expert_tensor_parallel_size": 1}, TP | LORA],
    "qwen3_5_moe_text": [TP, PP, EP],
    "glm4_moe": [TP, PP, EP, TP | LORA],
    "gpt_oss": [TP, PP, EP, TP | EP | {"expert_tensor_parallel_size": 1}, TP | LORA],
}
ENGINES = {"tp1": {}, "tp2": {"tensor_parallel_size": 2}}
CASES = [pytest.param(family, ENGINES[name], id=f"{family}-{name}") for family in DISTINCT for name in ENGINES]
CASES += [pytest.param("qwen3_moe", ENGINES["tp2"] | {"placement": "disaggregated"}, id="qwen3_moe-tp2-disaggregated")]


@pytest.mark.parametrize(("family", "rollout"), CASES)
def test_the_engine_equals_a_fresh_load_of_the_export(family, rollout, run_ranks, without_torchvision, tmp_path):
    program, layouts = Path(__file__).with_name("reshard_ranks.py"), LAYOUTS[family]
    model = make_model(tmp_path / "model", family, intermediate_size=128)  # CPU kernels refuse gpt-oss shards of 48
    run_ranks(program, 2, tmp_path, model, json.dumps(rollout), json.dumps(layouts))
    for layout, result in zip(layouts, json.loads((tmp_path / "results.json").read_text()), strict=True):
        workers, untraced = result.pop("compared"), result.pop("untraced")
        assert len(workers) == rollout.get("tensor_parallel_size", 1) and not untraced
        assert all(count > 20 and not different for count, different in workers), (layout, workers)
        assert all(result.values()), (layout, result)
