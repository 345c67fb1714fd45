"""Serves the metrics of the last step to Prometheus, at http://HOST:PORT/metrics."""

import re

from prometheus_client import CollectorRegistry, Counter, Gauge, start_http_server

from megarl.runtime.distributed.rendezvous import LOOPBACK, on_one_node
from megarl.types import Metrics, UserError


class Exporter:
    """Exports reward/pass_rate as megarl_reward_pass_rate, and so on; megarl_step is the step of these metrics."""

    def __init__(self, port: int, address: str | None = None) -> None:
        """Without an `address`, listen on loopback if the run has one node, else on all interfaces."""
        self._registry, self._gauges = CollectorRegistry(), dict[str, Gauge]()
        self.alarms = Counter("megarl_alarms", "alarms since the start or resume", registry=self._registry)
        try:
            host = address or (LOOPBACK if on_one_node() else "0.0.0.0")
            self._server, _ = start_http_server(port, host, self._registry)
        except (OSError, UnicodeError) as error:
            where = f" on run.prometheus_address={address}" if address else ""
            why = getattr(error, "strerror", None) or "not an address"
            raise UserError(f"run.prometheus_port={port} can't be opened{where}: {why}; set another") from None

    def update(self, step: int, metrics: Metrics) -> None:
        """Export the metrics of a step; those of an evaluation stay until the next evaluation."""
        values = {"megarl_" + re.sub(r"\W+", "_", name): value for name, value in {"step": step, **metrics}.items()}
        for name in [name for name in self._gauges if name not in values and not name.startswith("megarl_eval_")]:
            self._registry.unregister(self._gauges.pop(name))
        for name, value in values.items():
            if name not in self._gauges:
                self._gauges[name] = Gauge(name, name, registry=self._registry)
            self._gauges[name].set(value)

    def close(self) -> None:
        self._server.shutdown()
        self._server.server_close()
