"""verifiers' local containers: how many run on a machine, how long one may take to start, and whether one can."""

from __future__ import annotations

import asyncio
import json
import os
import socket
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

from megarl.environments.verifiers.host_variables import passed_by_apptainer, podman_options
from megarl.environments.verifiers.leftovers import guarded_folder, remove_instance_logs
from megarl.environments.verifiers.loading import KEY, error_line, sections_of
from megarl.plugins.loader import Unusable
from megarl.runtime.libraries.patches import original, patch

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
        from verifiers.v1.tasksets.harbor import compose

        name, default_count = os.environ[SLOTS].split()
        self._addresses = [f"\0{name}-{number}" for number in range(settings["containers"] or int(default_count))]
        self._queue, self.has_limits = asyncio.Lock(), settings["resource_limits"]
        self._named = settings["host_variables"]
        folder = guarded_folder(runtimes)
        tempfile.tempdir = str(folder)  # of Apptainer's working directories
        os.environ["VF_RUN_ID"] = folder.name  # the label of Docker's and Podman's containers
        starts = {ApptainerRuntime: ApptainerRuntime.start, DockerRuntime: DockerRuntime.start}
        stop_instance = ApptainerRuntime.cleanup
        command_in_instance = original(ApptainerRuntime, "ApptainerRuntime._exec")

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

        def exec_command(runtime: Any, *arguments: Any, **options: Any) -> list[str]:
            unset = [f"--unset={name}" for name in passed_by_apptainer(self._named)]
            return ["env", *unset, *command_in_instance(runtime, *arguments, **options)]

        def cleanup(runtime: Any) -> None:
            stop_instance(runtime)
            remove_instance_logs(runtime._instance)

        patch(ApptainerRuntime, "ApptainerRuntime.start", start)
        patch(DockerRuntime, "DockerRuntime.start", start)
        patch(ApptainerRuntime, "ApptainerRuntime.cleanup", cleanup)
        patch(ApptainerRuntime, "ApptainerRuntime._exec", exec_command)
        patch(apptainer, "apptainer.cli", self._apptainer)
        patch(docker, "docker.cli", self._docker)
        patch(compose, "compose.cli", _compose)

    async def _apptainer(self, *command: str) -> Any:
        from verifiers.v1.runtimes.container import cli

        if command[1:3] == ("instance", "start") and self.has_limits:
            command = (*command[:3], "--pids-limit", str(MAX_PROCESSES), *command[3:])
        withheld = [] if command[1] == "pull" else passed_by_apptainer(self._named)
        return await cli(*command, env={name: value for name, value in os.environ.items() if name not in withheld})

    async def _docker(self, *command: str, **options: Any) -> Any:
        from verifiers.v1.runtimes.container import cli

        if command[1] == "run" and "--detach" in command:
            is_docker, place = command[0] == "docker", command.index("--detach")
            added = [] if is_docker else podman_options(self._named)
            if self.has_limits or is_docker:  # whose daemon has the cgroups that a user may lack
                added += ["--pids-limit", str(MAX_PROCESSES)]
            command = (*command[:place], *added, *command[place:])
        return await cli(*command, **options)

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


async def _compose(*command: str, **options: Any) -> Any:
    """Run a command of Compose. Before `up`, limit each service's processes in the last of the project's files."""
    from verifiers.v1.runtimes.container import cli

    if command[-3:] == ("up", "--detach", "--wait"):
        described = await cli(*command[:-3], "config", "--format", "json", **options)
        if described.exit_code:
            return described
        overlay = Path(command[-4])
        values = json.loads(overlay.read_text())
        for name, service in json.loads(described.stdout)["services"].items():
            values["services"].setdefault(name, {}).update(_process_limit(service))
        overlay.write_text(json.dumps(values))
    return await cli(*command, **options)


def _process_limit(service: dict[str, Any]) -> dict[str, Any]:
    """Return the keys that limit a service's processes. Compose refuses one whose two keys for that differ."""
    limits = service.get("deploy", {}).get("resources", {}).get("limits")
    own = (service.get("pids_limit", 0), (limits or {}).get("pids", 0))
    most = min([MAX_PROCESSES, *(count for count in own if count > 0)])
    if limits is None:
        return {"pids_limit": most}
    return {"pids_limit": most, "deploy": {"resources": {"limits": {"pids": most}}}}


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
