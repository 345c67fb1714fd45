"""The environment variables of rewards and environments on other nodes: rank 0's, except those that describe a node.

Values may be secrets. They travel only in the agents' encrypted messages, and nothing here shows one.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from fnmatch import fnmatchcase

MORE = "MEGARL_NODE_VARIABLES"  # the user's further names or patterns, separated by commas
# A pattern must not catch a user's own setting, such as NVIDIA_API_KEY or DATA_PATH.
OF_A_NODE = {
    "devices": """*_VISIBLE_DEVICES CUDA_* GPU_DEVICE_ORDINAL ZE_AFFINITY_MASK NVIDIA_DRIVER_CAPABILITIES
        NVIDIA_REQUIRE_* OMP_* KMP_* GOMP_* MKL_NUM_THREADS OPENBLAS_NUM_THREADS GLIBC_TUNABLES DISPLAY""",
    "network": """NCCL_* GLOO_* UCX_* FI_* *_SOCKET_IFNAME VLLM_HOST_IP HOST HOSTNAME HOST_IP POD_IP POD_NAME NODE_NAME
        SSH_AUTH_SOCK SSH_AGENT_PID SSH_CLIENT SSH_CONNECTION SSH_TTY DBUS_SESSION_BUS_ADDRESS KRB5CCNAME""",
    "paths": """PATH LD_* LIBRARY_PATH CPATH PYTHONPATH PYTHONHOME PYTHONUSERBASE VIRTUAL_ENV CONDA_* HOME PWD OLDPWD
        TMPDIR TMP TEMP XDG_* USER LOGNAME SHELL _""",
    "schedulers": """RANK WORLD_SIZE LOCAL_RANK LOCAL_WORLD_SIZE NODE_RANK MASTER_ADDR MASTER_PORT TORCHELASTIC_*
        SLURM_* SLURMD_* SRUN_* PMI_* PMIX_* OMPI_* PBS_* LSB_* RAY_* KUBERNETES_* JOB_COMPLETION_INDEX""",
    "megarl": """MEGARL_LAUNCH MEGARL_ATTEMPT MEGARL_OUTCOMES MEGARL_SUPERVISOR MEGARL_LAST_WORDS
        MEGARL_SCRATCH MEGARL_PROCESS MEGARL_FAILPOINT""",
}
# A node that sets no proxy at all uses rank 0's; one that lacks one of these paths uses rank 0's, if it exists there.
PROXIES = ("http_proxy", "https_proxy", "all_proxy", "HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY")
NO_PROXY = ("no_proxy", "NO_PROXY")
PATHS = """HF_HOME HF_HUB_CACHE HF_DATASETS_CACHE TORCH_HOME TRITON_CACHE_DIR TORCHINDUCTOR_CACHE_DIR VLLM_CACHE_ROOT
    JAVA_HOME SSL_CERT_FILE SSL_CERT_DIR REQUESTS_CA_BUNDLE CURL_CA_BUNDLE"""


@dataclass(frozen=True)
class JobEnvironment:
    """What user code inherits on rank 0's node: its working folder, and the variables that aren't that node's own."""

    folder: str
    variables: dict[str, str] = field(repr=False)

    @classmethod
    def here(cls) -> JobEnvironment:
        own = _of_a_node(os.environ, os.environ.get(MORE, ""))
        return cls(os.getcwd(), {name: value for name, value in os.environ.items() if name not in own})

    def on_node(self, node: Mapping[str, str]) -> dict[str, str]:
        """On a node whose own variables are `node`: return those of user code there."""
        job, own = self.variables, _of_a_node(node, self.variables.get(MORE, ""))
        own |= {name for name in PATHS.split() if name in node or not os.path.exists(job.get(name, ""))}
        if any(name in node for name in PROXIES):
            own |= {*PROXIES, *NO_PROXY}
        return {name: job[name] for name in job.keys() - own} | {name: node[name] for name in node.keys() & own}


def _of_a_node(names: Iterable[str], more: str) -> set[str]:
    patterns = " ".join([*OF_A_NODE.values(), more.replace(",", " ")]).split()
    return {name for name in names if any(fnmatchcase(name, pattern) for pattern in patterns)}
