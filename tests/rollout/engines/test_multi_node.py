"""A tensor-parallel engine on two nodes, the second of which is a thread of this process."""

import re
import time

import numpy as np
import psutil
import pytest
import torch
import zmq
from children import children_running
from zmq.utils.monitor import recv_monitor_message

from megarl.config import parse_config
from megarl.models.family import architecture, read_hf_config
from megarl.models.storage.hugging_face import HuggingFaceFiles
from megarl.models.weights import manifest
from megarl.rollout.engines.messages import Request, Sampling
from megarl.rollout.engines.nodes import Nodes
from megarl.rollout.engines.pool import RolloutPool
from megarl.rollout.engines.vllm_sealing import context_type
from megarl.workers.node_agent import NodeAgent

pytestmark = [pytest.mark.full, pytest.mark.processes]

REQUESTS = [Request([2 + i, 3, 4, 5], seed=i) for i in range(4)]


@pytest.fixture(scope="module")
def said():
    return []


@pytest.fixture(scope="module")
def weights(qwen3_moe):
    return lambda: HuggingFaceFiles(str(qwen3_moe)).tensors(architecture(read_hf_config(str(qwen3_moe))))


@pytest.fixture(scope="module")
def pool(qwen3_moe, weights, said, tmp_path_factory):
    rollout = {"tensor_parallel_size": 2, "nodes_per_engine": 2, "max_response_tokens": 8}
    data = {"train": "arithmetic", "max_prompt_tokens": 16}
    config = parse_config({"model": {"path": str(qwen3_moe)}, "data": data, "rollout": rollout})
    nodes, tensors = Nodes(config, 2, said.append), manifest(architecture(read_hf_config(str(qwen3_moe))))
    with RolloutPool(config, tmp_path_factory.mktemp("logs"), tensors, said.append, nodes) as pool:
        agent = NodeAgent(nodes.invitation, 1)
        try:
            pool.update_weights(weights(), 0)
            yield pool
        finally:
            agent.close(wait=False)


def responses(pool, weights=None):
    return pool.run(pool.generate(REQUESTS, Sampling(1.0, 1.0, 0, 8)), weights)


def test_its_log_probs_are_those_of_transformers(pool, qwen3_moe):
    from transformers import AutoModelForCausalLM

    model = AutoModelForCausalLM.from_pretrained(qwen3_moe, dtype=torch.float32)
    for request, response in zip(REQUESTS, responses(pool), strict=True):
        ids, first = torch.tensor([[*request.prompt_ids, *response.token_ids]]), len(request.prompt_ids)
        expected = model(ids).logits[0, first - 1 : -1].log_softmax(-1).gather(-1, ids[0, first:, None])[:, 0]
        assert np.allclose(response.logprobs, expected.detach(), atol=1e-4)
    leader = pool.replicas[0].log_path
    assert "Worker_TP0" in leader.read_text()
    assert "Worker_TP1" in leader.with_suffix(".node_1.log").read_text()


def test_its_sockets_publish_nothing_to_a_subscriber_without_its_secret(pool):
    """A plain subscriber is what vLLM's own followers are. The ports are those of this test's engine."""
    leader = psutil.Process(int(re.findall(r"MainProcess pid=(\d+)", pool.replicas[0].log_path.read_text())[0]))
    (address,) = [connection.laddr for connection in leader.net_connections() if connection.status == "LISTEN"]
    with zmq.Context() as context, context.socket(zmq.SUB) as subscriber, subscriber.get_monitor_socket() as monitor:
        subscriber.subscribe(b"")
        subscriber.connect(f"tcp://{address.ip}:{address.port}")
        while (event := recv_monitor_message(monitor)["event"]) != zmq.EVENT_DISCONNECTED:
            assert event != zmq.EVENT_HANDSHAKE_SUCCEEDED
        assert responses(pool) and not subscriber.poll(100)


def test_a_socket_connects_only_with_the_same_key():
    with context_type(b"1" * 32)() as context, context.socket(zmq.XPUB) as publisher:
        port = publisher.bind_to_random_port("tcp://127.0.0.1")
        for key in (b"2", b"1"):
            with context_type(key * 32)() as other, other.socket(zmq.SUB) as subscriber:
                subscriber.linger = 0
                subscriber.subscribe(key)
                subscriber.connect(f"tcp://127.0.0.1:{port}")
                assert bool(publisher.poll(500 if key == b"2" else 60_000)) == (key == b"1")
        assert publisher.recv() == b"\x011"  # the subscription


def test_it_is_restarted_on_both_nodes_when_the_follower_dies(pool, weights, said):
    before, leader = responses(pool), pool.replicas[0].engine.parts[0].process.popen
    (follower,) = [child for child in children_running("megarl.rollout.engines.worker") if child.pid != leader.pid]
    follower.kill()
    while not said:
        time.sleep(0.05)
    assert "on node 1 of its 2" in said[0] and "killed by SIGKILL" in said[0] and leader.poll() is not None
    after = responses(pool, weights)
    assert pool.restarts == 1
    assert all(np.array_equal(a.token_ids, b.token_ids) for a, b in zip(before, after, strict=True))
