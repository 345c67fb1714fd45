"""The tests' table of families is the package's."""

import pytest
from model_families import FAMILIES, WITH_IMAGES

from megarl.models import family
from megarl.models.wrappers import WRAPPERS, wrapper_of


def test_every_family_and_wrapper_has_a_row():
    supported = {*family.FAMILIES, *(name for name, one in WRAPPERS.items() if one.text_type in family.FAMILIES)}
    rows = {row.model_type or name for name, row in FAMILIES.items()} | {*WITH_IMAGES.values()}
    assert rows == supported, "add a row to tests/support/model_families.py"


@pytest.mark.parametrize(("name", "row"), FAMILIES.items(), ids=FAMILIES)
def test_a_row_describes_its_model(name, row, tiny_model):
    hf_config = family.read_hf_config(tiny_model(name))
    arch = family.architecture(hf_config)
    assert (arch.tied_embeddings, bool(arch.experts)) == (row.tied, row.experts)
    assert hasattr(hf_config, "kv_lora_rank") == row.latent
    assert arch.recurrent == row.hybrid
    assert bool(wrapper_of(tiny_model(name))) == bool(row.wraps)
