"""What Prometheus gets is the last step's, and a port that is taken is named."""

import socket
import urllib.request

import psutil
import pytest

from megarl.monitoring.prometheus import Exporter
from megarl.types import UserError


def test_the_last_steps_metrics_are_served():
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    exporter = Exporter(port)
    with pytest.raises(UserError, match=f"run.prometheus_port={port} can't be opened: .*; set another"):
        Exporter(port)
    exporter.update(1, {"reward/pass_rate": 0.25, "updates/refused": 1, "eval/avg@8": 0.125})
    exporter.update(2, {"reward/pass_rate": 0.5})
    text = urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics").read().decode()
    exporter.close()
    for line in ("megarl_step 2.0", "megarl_reward_pass_rate 0.5", "megarl_eval_avg_8 0.125"):
        assert f"\n{line}\n" in text
    assert "refused" not in text


@pytest.mark.parametrize(("address", "expected"), [(None, "127.0.0.1"), ("127.0.0.2", "127.0.0.2")])
def test_on_one_node_it_listens_on_loopback_or_where_it_is_told(address, expected):
    def listening():
        return {one.laddr for one in psutil.Process().net_connections("tcp") if one.status == "LISTEN"}

    before, exporter = listening(), Exporter(0, address)
    opened = listening() - before
    exporter.close()
    assert [one.ip for one in opened] == [expected]
