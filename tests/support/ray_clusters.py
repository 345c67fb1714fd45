"""Ray clusters for tests, whose heads ask no cloud metadata address and send no report."""

import asyncio
import os
import secrets
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import Mock, patch

SMALL = {"object_store_memory": 80 << 20}


def head_variables(home):
    """As in launch/slurm_ray.sbatch. The head must run no worker, which would see this home."""
    Path(home, "ray_bootstrap_config.yaml").write_text("{}\n")
    return {"HOME": str(home), "RAY_USAGE_STATS_ENABLED": "0", "RAY_USAGE_STATS_REPORT_URL": "off"}


def requests_of_head(environment):
    """The URLs that the head of `ray start --disable-usage-stats` would ask. A stub takes the place of HTTP."""
    import requests
    from ray.dashboard.modules.usage_stats.usage_stats_head import UsageStatsHead, ray_usage_lib

    head = object.__new__(UsageStatsHead)
    head.usage_stats_enabled, head.client = False, ray_usage_lib.UsageReportClient()
    with (
        patch.dict(os.environ, environment, clear=True),
        patch.object(UsageStatsHead, "gcs_client", Mock()),
        patch.object(ray_usage_lib, "is_ray_init_cluster", return_value=False),
        patch.object(requests.Session, "send", side_effect=requests.ConnectionError) as send,
    ):
        asyncio.run(head.run())
    return [call.args[0].url for call in send.call_args_list]


@contextmanager
def ray_cluster(*nodes, variables=None):
    """A head without resources, and a node for each dict of resources; all on this machine.

    Only the nodes get `variables`. This process has the cluster's token until the block ends.
    """
    from ray.cluster_utils import Cluster

    # Else Ray would save a token in the head's home, where the other nodes don't look.
    with TemporaryDirectory() as home, patch.dict(os.environ, RAY_AUTH_TOKEN=secrets.token_hex(32)):
        cluster = Cluster()
        try:
            with patch.dict(os.environ, head_variables(home)):
                cluster.add_node(**SMALL, num_cpus=0, num_gpus=0, include_dashboard=False)
            with patch.dict(os.environ, variables or {}):
                for resources in nodes:
                    cluster.add_node(**SMALL, **resources)
            yield cluster
        finally:
            cluster.shutdown()
