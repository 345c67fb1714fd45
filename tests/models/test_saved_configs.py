"""A config.json is read as the same model, whichever release of transformers has saved it."""

import json

import pytest
from listed_models import NEMOTRON_H, QWEN2_5_VL

from megarl.models.family import architecture, read_hf_config
from megarl.types import UserError

SECTIONS = {"mrope_section": [16, 24, 24], "rope_type": "default", "type": "default"}
FLAT = QWEN2_5_VL | {"rope_scaling": SECTIONS}
TEXT = {key: value for key, value in FLAT.items() if key != "vision_config"} | {"model_type": "qwen2_5_vl_text"}
ROPE = ("rope_scaling", "rope_theta")
TEXT_5 = {key: value for key, value in TEXT.items() if key not in ROPE}
TEXT_5["rope_parameters"] = SECTIONS | {"rope_theta": FLAT["rope_theta"]}
OUTER_5 = {key: value for key, value in FLAT.items() if key != "rope_scaling"} | {"rope_parameters": SECTIONS}
YARN = {"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 32768}
QWEN2 = {"model_type": "qwen2", "architectures": ["Qwen2ForCausalLM"], "rope_theta": 1e6, "rope_scaling": YARN}


@pytest.fixture
def read(tmp_path):
    def read(keys):
        (tmp_path / "config.json").write_text(json.dumps(keys))
        hf_config = read_hf_config(tmp_path)
        return architecture(hf_config), hf_config.rope_parameters["rope_theta"] if "mamba_num_heads" not in keys else 0

    return read


@pytest.mark.parametrize(
    ("published", "saved"),
    [
        pytest.param(QWEN2_5_VL, FLAT | {"text_config": TEXT | {"image_token_id": None}}, id="4.52"),
        pytest.param(QWEN2_5_VL, QWEN2_5_VL | {"text_config": TEXT}, id="mrope outside"),
        pytest.param(QWEN2_5_VL, OUTER_5 | {"text_config": TEXT_5}, id="4.57, then 5.0"),
        pytest.param(QWEN2_5_VL, FLAT | {"text_config": TEXT, "vocab_size": 151665}, id="resized embeddings"),
        pytest.param(QWEN2, QWEN2 | {"rope_parameters": YARN | {"rope_theta": 1e6}}, id="5.0, then 4.57"),
        pytest.param(NEMOTRON_H, NEMOTRON_H | {"mamba_state_dim": 256, "num_query_groups": 8}, id="restated sizes"),
    ],
)
def test_another_spelling_of_a_config_is_the_same_model(read, published, saved):
    assert read(saved) == read(published)


@pytest.mark.parametrize(
    ("keys", "words"),
    [
        (OUTER_5 | {"text_config": TEXT_5, "rope_theta": 1e4}, "rope_theta has no effect outside text_config"),
        (FLAT | {"text_config": TEXT, "rope_scaling": SECTIONS | YARN}, "rope_scaling has no effect outside"),
        (QWEN2 | {"rope_parameters": YARN | {"rope_theta": 1e4}}, "differ; keep one of them"),
        (NEMOTRON_H | {"mamba_num_groups": 3}, "mamba_num_groups and n_groups differ"),
        (QWEN2 | {"a": 1, "b": [2]}, "a=1, b=[2] are unknown keys"),
        (FLAT | {"a": 1, "text_config": TEXT | {"b": 2}}, "a=1, text_config.b=2 are unknown keys"),
        (QWEN2 | {"rope_scaling": YARN | {"a": 2, "b": 3}}, "a=2, b=3 are unknown keys for rope_type yarn"),
    ],
)
def test_values_that_disagree_are_refused_and_all_unknown_keys_listed(read, keys, words):
    with pytest.raises(UserError) as refused:
        read(keys)
    assert words in str(refused.value)
