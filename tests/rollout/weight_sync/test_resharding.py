"""After a sync from any learner layout, a real engine holds what vLLM loads from the export, bit for bit."""

import json
from pathlib import Path

import pytest
from model_families import FAMILIES, ON_CPUS, TWO_RANKS
from tiny_models import make_model

pytestmark = [pytest.mark.processes, pytest.mark.full]

TP, EP = TWO_RANKS["TP"], TWO_RANKS["EP"]
WHOLE_EXPERTS = TP | EP | {"expert_tensor_parallel_size": 1}
MORE_LAYOUTS = {"qwen2": [{}], "qwen3_moe": [WHOLE_EXPERTS], "gpt_oss": [WHOLE_EXPERTS]}
ENGINES = {"tp1": {}, "tp2": {"tensor_parallel_size": 2}}
ENGINES["tp2-disaggregated"] = ENGINES["tp2"] | {"placement": "disaggregated"}
# Every family is sharded, which is the harder case; test_families.py syncs each into an engine of one worker.
CASES = [(family, "tp2") for family in ON_CPUS]
CASES += [("qwen2", "tp1"), ("qwen3_moe", "tp1"), ("qwen3_moe", "tp2-disaggregated")]


@pytest.mark.parametrize(("family", "engine"), CASES)
def test_the_engine_equals_a_fresh_load_of_the_export(family, engine, run_ranks, without_torchvision, tmp_path):
    program, rollout = Path(__file__).with_name("reshard_ranks.py"), ENGINES[engine]
    layouts = [TWO_RANKS[kind] for kind in FAMILIES[family].parallelism] + [TP | {"lora": {"rank": 4}}]
    layouts += MORE_LAYOUTS.get(family, [])
    model = make_model(tmp_path / "model", family, intermediate_size=128)  # CPU kernels refuse gpt-oss shards of 48
    run_ranks(program, 2, tmp_path, model, json.dumps(rollout), json.dumps(layouts))
    for layout, result in zip(layouts, json.loads((tmp_path / "results.json").read_text()), strict=True):
        workers, untraced = result.pop("compared"), result.pop("untraced")
        assert len(workers) == rollout.get("tensor_parallel_size", 1)
        # vLLM's loaders transform these few numbers, or put them into a buffer, so each worker gets them whole.
        assert all(name.endswith(("layer_scalar", "mixer.A_log")) for name in untraced), untraced
        assert all(count > 20 and not different for count, different in workers), (layout, workers)
        assert all(result.values()), (layout, result)
