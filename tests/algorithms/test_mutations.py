"""The comparison with the definitions notices every mutation of the package, and nothing in an exact copy."""

from dataclasses import replace

import pytest
from mutations import MUTATIONS, first_difference, mutant, mutated
from test_reference import check


@pytest.mark.full
def test_an_unmutated_copy_is_the_definitions():
    with mutant({}) as package:
        assert list(check(package)) == []


@pytest.mark.full
@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda mutation: mutation.name)
def test_a_mutation_is_caught(mutation):
    assert first_difference(mutation), f"nothing notices {mutation.name!r}"


def test_every_mutation_still_has_its_text():
    assert all(mutated(mutation) for mutation in MUTATIONS)
    with pytest.raises(AssertionError, match="has its text 0 times"):
        mutated(replace(MUTATIONS[0], old="no such text"))
