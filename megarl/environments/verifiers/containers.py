"""verifiers' local containers: how many run on a machine, how long one may take to start, and whether one can."""

from __future__ import annotations

import asyncio
import os
import socket
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

from megarl.environments.verifiers.leftovers import guarded_folder, remove_instance_logs
from megarl.environments.verifiers.loading import KEY, error_line, sections_of
from megarl.plugins.loader import Unusable
from megarl.runtime.libraries.patches import patch

SLOTS = "MEGARL_CONTAINER_SLOTS"  # "NAME COUNT": the run's name for this machine's slots, and their default number
MAX_PROCESSES = 4096  # and threads, in one container
_POLL_SECONDS = 0.05


def check_network(config: Any, has_open_ports: bool) -> None:
    """Raise Unusable if a container can reach the job's ports. `has_open_ports`: the job listens beyond loopback."""
    from verifiers.v1.configs.runtime import NetworkPolicyConfig
    from verifiers.v1.runtimes.container import ContainerConfig

    for key, runtime in sections_of(config):
        if not isinstance(runtime, ContainerConfig):
            continue
        if not isinstance(runtime, NetworkPolicyConfig):
            cause, fix = f"{runtime.type} shares the host's network", "use the runtime docker"
        elif has_open_ports and not runtime.network_restricted:
            cause = "the containers' network is unrestricted, and the job listens beyond loopback"
            fix = f"list the hosts that they need, if any, in {key}.allow=[]"
        else:
            continue
        raise Unusable(
            f"{KEY}: {cause}, so the model's commands can reach this job's unauthenticated ports, and your cluster's; "
            f"accept that with {KEY}.allow_host_network=true, or {fix}"
        )


class Containers:
    """Takes charge of this process's containers. `settings`: environment.verifiers."""

    def __init__(self, runtimes: set[str], settings: dict[str, Any], start_seconds: float) -> None:
        from verifiers.v1.errors import SandboxError
        from verifiers.v1.runtimes import ApptainerRuntime, DockerRuntime, apptainer, docker
        from verifiers.v1.runtimes.container import cli

        name, default_count = os.environ[SLOTS].split()
        self._addresses = [f"\0{name}-{number}" for number in range(settings["containers"] or int(default_count))]
        self._queue, self.has_limits = asyncio.Lock(), settings["resource_limits"]
        folder = guarded_folder(runtimes)
        tempfile.tempdir = str(folder)  # of Apptainer's working directories
        os.environ["VF_RUN_ID"] = folder.name  # the label of Docker's and Podman's containers
        starts = {ApptainerRuntime: ApptainerRuntime.start, DockerRuntime: DockerRuntime.start}
        stop_instance = ApptainerRuntime.cleanup

        async def start(runtime: Any) -> None:
            is_apptainer, image = runtime.type == "apptainer", runtime.config.image
            if is_apptainer:
                runtime._instance = f"{folder.name}-{runtime._instance[-12:]}"
                if image.endswith(".sif") and "://" not in image and not Path(image).expanduser().is_file():
                    raise SandboxError(f"there is no image {image}")  # verifiers would ask Docker Hub for it
            if not self.has_limits:
                runtime.config = runtime.config.model_copy(update={"cpu": None, "memory": None})
            try:
                async with asyncio.timeout(start_seconds):  # verifiers' own limits begin after this
                    await starts[ApptainerRuntime if is_apptainer else DockerRuntime](runtime)
            except TimeoutError:
                raise SandboxError(f"{image} didn't start within timeout.setup, {start_seconds:g} s") from None

        async def cli_with_limit(*command: str, **options: Any) -> Any:
            is_instance = command[1:3] == ("instance", "start")
            is_container = command[1] == "run" and "--detach" in command
            # Docker's daemon has the cgroups that a user may lack.
            if (is_instance or is_container) and (self.has_limits or command[0] == "docker"):
                place = 3 if is_instance else command.index("--detach")
                command = (*command[:place], "--pids-limit", str(MAX_PROCESSES), *command[place:])
            return await cli(*command, **options)

        def cleanup(runtime: Any) -> None:
            stop_instance(runtime)
            remove_instance_logs(runtime._instance)

        patch(ApptainerRuntime, "ApptainerRuntime.start", start)
        patch(DockerRuntime, "DockerRuntime.start", start)
        patch(ApptainerRuntime, "ApptainerRuntime.cleanup", cleanup)
        patch(apptainer, "apptainer.cli", cli_with_limit)
        patch(docker, "docker.cli", cli_with_limit)

    @asynccontextmanager
    async def slot(self) -> AsyncIterator[None]:
        """Hold one of the slots that the run's workers on this machine share. Each is an address of an abstract
        socket, which the kernel frees even if its holder is killed."""
        with socket.socket(socket.AF_UNIX) as holder:
            async with self._queue:
                while not self._bind(holder):
                    await asyncio.sleep(_POLL_SECONDS)
            yield

    def _bind(self, holder: socket.socket) -> bool:
        for address in self._addresses:
            with suppress(OSError):
                holder.bind(address)
                return True
        return False


async def trouble_of(containers: Containers, config: Any, harness: Any, task: Any) -> str | None:
    """Start a task's container, and install the harness in it. Return what has gone wrong, with a fix."""
    from verifiers.v1.runtimes import provision_runtime
    from verifiers.v1.utils.compile import resolve_runtime_config

    async def failure(config: Any, harness: Any = None) -> str | None:
        try:
            async with provision_runtime(config, env=task.runtime_env()) as runtime:
                if harness:
                    await harness.setup(runtime)
        except Exception as error:  # of the runtime, or of the harness's installer
            return error_line(str(error))
        return None

    try:
        config = resolve_runtime_config(config, task)
    except ValueError as error:  # a network policy that this runtime can't enforce
        return f"{error}; use the runtime docker or podman"
    if not (cause := await failure(config, harness)):
        return None
    if not await failure(config):
        return f"the harness can't be installed ({cause}); give the image internet access, or uv and the wheels"
    has_limits, containers.has_limits = containers.has_limits, False
    try:
        works_without_limits = has_limits and not await failure(config)
    finally:
        containers.has_limits = has_limits
    if works_without_limits:
        return (
            f"its resource limits need cgroups v2, delegated to your user ({cause}); to run without limits, set "
            f"{KEY}.resource_limits=false"
        )
    return f"{cause}; check that {config.type} can run {config.image} as your user"
