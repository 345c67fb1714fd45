"""Where ranks listen, and that a restart doesn't read the keys of the attempt before."""

from concurrent.futures import ThreadPoolExecutor, wait
from datetime import timedelta

import psutil
import pytest
import torch.distributed as dist

from megarl.runtime.distributed.rendezvous import fresh_keys, loopback_store, on_one_node
from megarl.types import UserError


@pytest.mark.parametrize(
    ("size", "here", "expected"),
    [("", "", True), ("1", "", True), ("8", "8", True), ("8", "4", False), ("8", "", False)],
)
def test_ranks_are_on_one_node_only_if_the_launcher_says_so(monkeypatch, size, here, expected):
    monkeypatch.setenv("WORLD_SIZE", size)
    monkeypatch.setenv("LOCAL_WORLD_SIZE", here)
    assert on_one_node() is expected


def test_a_store_listens_on_loopback_also_when_torchrun_opens_its_port_again():
    store = loopback_store()
    shared = dist.TCPStore("127.0.0.1", store.port, 1, is_master=True, multi_tenant=True)
    store.set("key", "value")
    assert shared.get("key") == b"value"
    listening = [one.laddr for one in psutil.Process().net_connections("tcp") if one.status == "LISTEN"]
    assert [address.ip for address in listening if address.port == store.port] == ["127.0.0.1"]


def test_every_attempt_gets_keys_of_its_own_wherever_the_one_before_died():
    store = dist.HashStore()
    store.set_timeout(timedelta(seconds=60))
    for attempt in range(3):
        store.add("megarl/tickets", attempt)  # ranks that died while they waited for rank 0
        with ThreadPoolExecutor(3) as ranks:
            first, *others = ranks.map(lambda rank: fresh_keys(store, rank, 3), (2, 1, 0))
        assert not first.check(["address"])
        first.set("address", str(attempt))
        assert [other.get("address") for other in others] == [str(attempt).encode()] * 2


def test_other_ranks_wait_beyond_the_timeout_of_collectives_while_rank_0_checks_the_data():
    store = dist.HashStore()
    store.set_timeout(timedelta(seconds=0.05))
    with ThreadPoolExecutor(1) as ranks:
        waiting = ranks.submit(fresh_keys, store, 1, 2)
        assert not wait([waiting], timeout=0.5).done
        store.set_timeout(timedelta(seconds=60))
        fresh_keys(store, 0, 2).set("address", "here")
        assert waiting.result().get("address") == b"here"


def test_rank_0_says_how_many_ranks_it_has_waited_for_in_vain():
    store = dist.HashStore()
    store.set_timeout(timedelta(seconds=0.05))
    with pytest.raises(UserError, match="only 1 of WORLD_SIZE=2 ranks"):
        fresh_keys(store, 0, 2)
