"""The learner's weights as a stream on rank 0: every tensor once, from any layout."""

import json
from collections import Counter
from pathlib import Path

import pytest

from megarl.models.family import architecture, read_hf_config
from megarl.models.weights import hf_names

pytestmark = [pytest.mark.processes, pytest.mark.full]  # every export and layout test reads the stream too

LAYOUTS = [(1, 1, 1), (2, 1, 1), (1, 2, 1), (2, 2, 1), (1, 4, 1)]  # TP, PP, EP of four ranks
OF_EXPERTS = [(1, 1, 1), (1, 1, 2), (1, 1, 4), (2, 1, 2), (1, 2, 2)]
CASES = [(family, *layout) for family in ("qwen2", "llama") for layout in LAYOUTS]
CASES += [("qwen3_moe", *layout) for layout in OF_EXPERTS]


@pytest.fixture(scope="module")
def results(qwen2, llama, qwen3_moe, run_ranks, tmp_path_factory):
    out = tmp_path_factory.mktemp("weights") / "results.json"
    folders = {folder.name: str(folder) for folder in (qwen2, llama, qwen3_moe)}
    cases = json.dumps([(folders[family], *layout) for family, *layout in CASES])
    run_ranks(Path(__file__).with_name("weight_stream_ranks.py"), 4, out, cases)
    return json.loads(out.read_text())


@pytest.mark.parametrize(("family", "tp", "pp", "ep"), CASES)
def test_rank_0_can_have_them_all_in_the_order_of_the_stages(results, request, family, tp, pp, ep):
    on_rank_0, *others = results[f"{family} {tp} {pp} {ep}"]
    assert not any(others)
    if ep == 1:
        assert on_rank_0 == results[f"{family} 1 1 1"][0]
    assert Counter(on_rank_0) == Counter(hf_names(architecture(read_hf_config(str(request.getfixturevalue(family))))))
