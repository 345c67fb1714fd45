"""The check that all ranks' collectives match."""

import pytest
from emulated_gpu.replay import Call, first_fault


def call(name, size=4, group="world", **more):
    return Call(name, group, (0, 1), True, "here:1", size, [(size, "float32")], **more)


def exchange(peer):
    return [call("send", peer=peer), call("recv", peer=peer)]


@pytest.mark.parametrize(
    ("first", "second", "fault"),
    [
        ([[call("allreduce")], exchange(1)], [[call("allreduce")], exchange(0)], None),
        ([[call("allreduce", 4)]], [[call("allreduce", 8)]], "mismatch"),
        ([[call("allreduce")]], [[call("broadcast")]], "mismatch"),
        ([[call("allreduce")]], [], "deadlock"),
        ([[one] for one in exchange(1)], [[one] for one in exchange(0)], "deadlock"),
        ([[call("allreduce", group=g)] for g in "ab"], [[call("allreduce", group=g)] for g in "ba"], "deadlock"),
        (
            [[call("all_to_all_single", sends=(1, 2), receives=(1, 3))]],
            [[call("all_to_all_single", sends=(3, 4), receives=(1, 4))]],
            "mismatch",
        ),
    ],
)
def test_calls_must_match_in_order_kind_and_size(first, second, fault):
    found = first_fault([first, second])
    assert (found and found.partition(":")[0]) == fault
