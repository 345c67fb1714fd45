"""The host memory that a checkpoint takes: measured, predicted, and what follows for its format."""

import json
from pathlib import Path

import pytest
from tiny_models import make_model

from megarl.config import parse_config
from megarl.config.checkpoint_format import GATHERED, PER_RANK, checkpoint_bytes, choose_format
from megarl.models.family import architecture, read_hf_config
from megarl.types import UserError

GIB = 2**30


@pytest.fixture(scope="module")
def qwen3_30b():
    from transformers import AutoConfig

    shape = {"hidden_size": 2048, "num_hidden_layers": 48, "num_attention_heads": 32, "num_key_value_heads": 4}
    shape |= {"head_dim": 128, "num_experts": 128, "num_experts_per_tok": 8, "moe_intermediate_size": 768}
    return architecture(AutoConfig.for_model("qwen3_moe", **shape))


def config_of(model="model", format="auto", **learner):
    values = {"run": {"checkpoint_format": format}, "model": {"path": str(model), "precision": "bf16"}}
    return parse_config(values | {"data": {"train": "arithmetic"}, "learner": learner})


def test_auto_gathers_only_what_fits_comfortably(qwen3_30b, qwen2):
    config = config_of(expert_model_parallel_size=8)
    assert choose_format(config, qwen3_30b, 16, 8, 1024 * GIB) == PER_RANK
    assert choose_format(config, qwen3_30b, 16, 8, 4096 * GIB) == GATHERED
    assert choose_format(config_of(lora={"rank": 32}), qwen3_30b, 16, 8, 1024 * GIB) == GATHERED
    assert choose_format(config_of(), architecture(read_hf_config(qwen2)), 2, 2, GIB) == GATHERED
    assert choose_format(config_of(format=PER_RANK), architecture(read_hf_config(qwen2)), 2, 2, GIB) == PER_RANK


def test_more_nodes_make_only_a_per_rank_checkpoint_much_smaller(qwen3_30b):
    config = config_of(expert_model_parallel_size=8)
    per_rank, gathered = (
        [checkpoint_bytes(config, qwen3_30b, format, ranks, 8) / GIB for ranks in (16, 32)]
        for format in (PER_RANK, GATHERED)
    )
    assert per_rank == pytest.approx([14 * 30.5e9 / GIB / nodes for nodes in (2, 4)], rel=0.01)
    assert min(gathered) > 341  # the whole state


@pytest.mark.parametrize(("format", "gib", "fix"), [(GATHERED, 256, "use dp_reshardable"), ("auto", 128, "more nodes")])
def test_a_checkpoint_that_cannot_fit_is_refused(qwen3_30b, format, gib, fix):
    with pytest.raises(UserError, match=rf"^run.checkpoint_format={format}: .* which has {gib}.0; .*{fix}"):
        choose_format(config_of(format=format, expert_model_parallel_size=8), qwen3_30b, 16, 8, gib * GIB)


@pytest.mark.full
@pytest.mark.processes
@pytest.mark.parametrize("ranks", [1, 2, 4])
def test_a_per_rank_checkpoint_takes_at_most_twice_the_ranks_shard(run_ranks, tmp_path, ranks):
    """With -s, prints the figures."""
    shape = {"hidden_size": 768, "intermediate_size": 2048, "num_hidden_layers": 8}
    model = make_model(tmp_path / "model", "qwen2", **shape)
    run_ranks(Path(__file__).with_name("checkpoint_memory_ranks.py"), ranks, tmp_path / "out.json", model, tmp_path)
    found = json.loads((tmp_path / "out.json").read_text())
    shard = min(found["shard"])
    print(f"\nDP={ranks}: a rank's optimizer shard has {shard >> 20} MiB")
    for format in (PER_RANK, GATHERED):
        writing, reading, predicted = found[format].values()
        print(
            format, "MiB to write", [n >> 20 for n in writing], "to read", [n >> 20 for n in reading], predicted >> 20
        )
    assert max(found[PER_RANK]["writing"]) <= 2 * shard
    assert max(found[PER_RANK]["reading"] + found[GATHERED]["reading"]) <= 2 * shard
    assert 0.9 * ranks * shard < found[GATHERED]["writing"][0] < 1.4 * ranks * shard
    assert max(found[GATHERED]["reading"]) < 0.5 * shard
    for format in (PER_RANK, GATHERED):
        assert sum(found[format]["writing"]) == pytest.approx(found[format]["predicted"], rel=0.25)
