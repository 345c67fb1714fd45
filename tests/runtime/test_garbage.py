"""Full garbage collections wait for the end of a step, and still happen."""

import gc
import weakref

from megarl.runtime.garbage import full_collections_deferred


class Cycle:
    def __init__(self):
        self.itself = self


def test_an_old_cycle_is_collected_when_a_full_collection_is_due_and_thresholds_are_restored():
    before = gc.get_threshold()
    with full_collections_deferred() as collect_if_due:
        cycle = Cycle()
        alive = weakref.ref(cycle)
        gc.collect()
        del cycle
        collect_if_due()
        assert alive() and gc.get_threshold()[2] > before[2]
        for _ in range(before[2] + 1):
            gc.collect(1)
        collect_if_due()
        assert not alive()
    assert gc.get_threshold() == before
