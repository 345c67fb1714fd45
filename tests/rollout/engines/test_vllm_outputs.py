"""Log-probs that vLLM packs for a whole step reach the right responses."""

from types import SimpleNamespace

import numpy as np
import pytest

from megarl.rollout.engines import vllm_outputs
from megarl.rollout.engines.logprobs import TokenLogprobs, TopLogprobs
from megarl.rollout.engines.vllm_outputs import Generated, StepOutputs


@pytest.fixture
def outputs(monkeypatch):
    monkeypatch.setattr(vllm_outputs, "original", lambda *_: lambda processed: processed)
    monkeypatch.setattr(vllm_outputs, "patch", lambda *_: None)
    return StepOutputs(None)


def test_each_response_gets_its_own_rows_with_drafts_and_beside_an_aborted_one(outputs):
    from vllm.v1.outputs import LogprobsLists

    tokens = {"one": [5], "prefilling": [], "aborted": [6], "drafts": [7, 8, 9], "with top": [4]}
    values = -np.arange(12, dtype=np.float32).reshape(6, 2)
    packed = LogprobsLists(np.zeros((6, 2), np.int32), values, np.zeros(6), [0, 1, 1, 2, 5, 6])
    for name in tokens.keys() - {"aborted"}:
        outputs.add(name, Generated(TopLogprobs(0, 1) if name == "with top" else TokenLogprobs(0), False))
    step = [SimpleNamespace(request_id=name, new_token_ids=ids, finish_reason=None) for name, ids in tokens.items()]
    outputs._take(step, packed_logprobs=packed)
    fields = {name: outputs.remove(name).logprobs.arrays() for name in tokens.keys() - {"aborted"}}
    found = {name: of_response["logprobs"].tolist() for name, of_response in fields.items()}
    assert found == {"one": [0], "prefilling": [], "drafts": [-4, -6, -8], "with top": [-10]}
    assert fields["with top"]["top_logprobs"].tolist() == [[-11]]
