"""Load an environment of verifiers with defaults that stay on this machine and execute nothing that a model writes.

verifiers' own are a cloud runtime, a harness that runs the model's shell commands, and a download of uv.
"""

from __future__ import annotations

import importlib
import json
import os
import shutil
import sys
import uuid
from collections.abc import Iterator
from copy import deepcopy
from importlib.machinery import PathFinder
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from megarl.environments.verifiers.host_variables import limit_templates
from megarl.plugins.loader import Unusable
from megarl.runtime.libraries.patches import patch
from megarl.runtime.libraries.supported import check_libraries
from megarl.runtime.libraries.versions import installation
from megarl.runtime.messages.error_text import typed_line
from megarl.runtime.messages.secrets import with_variables, without_secrets

KEY = "environment.verifiers"
NO_KEY = "MEGARL_NO_KEY"  # the variable with the endpoint's API key; verifiers' default is the user's cloud key


def load(settings: dict[str, Any]) -> Any:
    """Return the `Env` of the section environment.verifiers. Raises Unusable."""
    _prepare(settings["taskset"])
    limit_templates(settings["host_variables"])
    from verifiers.v1.utils.loaders import load_environment

    try:
        config = _config(settings)
        _check_harnesses(config, settings["allow_code_execution"])
        _withhold_cloud_key(config)
        environment = load_environment(config)
        _check_tool_servers(environment, settings["env"])
    except Unusable:
        raise
    except Exception as error:  # the task set's own code may raise anything
        cause = without_secrets(reason(error), settings, KEY)
        raise Unusable(f"{KEY}.taskset={settings['taskset']} can't be loaded: {cause}") from None
    return environment


def module_of(taskset: str) -> str:
    """Return the module of a task set's id, which may be OWNER/NAME@VERSION."""
    return taskset.rpartition("/")[2].partition("@")[0].replace("-", "_").lower()


def reason(error: Exception) -> str:
    if callable(errors := getattr(error, "errors", None)):  # pydantic's
        return f"{'.'.join(map(str, errors()[0]['loc']))}: {errors()[0]['msg']}"
    return typed_line(error)


def error_line(output: str) -> str:
    """Return the line that says why a program has failed: Apptainer's first error, else the last line."""
    lines = output.strip().splitlines() or [""]
    return " ".join(next((line for line in lines if "ERROR" in line or "FATAL" in line), lines[-1]).split())[-150:]


def container_runtimes(config: Any) -> set[str]:
    """Return the local container runtimes of a config's agents, verifier and tool servers."""
    text = config.model_dump_json()
    return {name for name in ("apptainer", "docker", "podman") if f'"type":"{name}"' in text}


def sections_of(config: Any, key: str = f"{KEY}.env") -> Iterator[tuple[str, Any]]:
    """Yield the key and the value of one of verifiers' configs, and of all configs within it."""
    if hasattr(config, "model_fields_set"):
        yield key, config
        config = dict(config)
    if isinstance(config, dict | list):
        for name, inner in config.items() if isinstance(config, dict) else enumerate(config):
            yield from sections_of(inner, f"{key}.{name}")


def _withhold_cloud_key(config: Any) -> None:
    """verifiers sends PRIME_API_KEY to any URL of a client that names no other variable."""
    from verifiers.v1.configs.client import PRIME_INFERENCE_HOST, BaseClientConfig

    for _, client in sections_of(config):
        is_default = isinstance(client, BaseClientConfig) and "api_key_var" not in client.model_fields_set
        if is_default and not f".{urlsplit(client.base_url).hostname}".endswith(f".{PRIME_INFERENCE_HOST}"):
            client.api_key_var = "MEGARL_UNSET_KEY"


def has_harbor_tasks(taskset: str) -> bool:
    from verifiers.v1.tasksets.harbor import HarborTask
    from verifiers.v1.utils.loaders import task_type

    return issubclass(task_type(taskset), HarborTask)


def advise_container(agent: str) -> str:
    return f"set {KEY}.env.{agent}.runtime.type=docker (or podman, or apptainer)"


def _prepare(taskset: str) -> None:
    os.environ.setdefault("HARBOR_TELEMETRY", "0")
    _check_import("verifiers.v1")
    check_libraries("verifiers")
    if PathFinder.find_spec(module_of(taskset).partition(".")[0], [here := os.getcwd()]):
        sys.path.append(here)  # tool servers, which start in other folders, import the task set too
        os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), here]))
    os.environ.setdefault("VF_RUN_ID", uuid.uuid4().hex)
    _run_scripts_without_downloads()
    _read_harbor_folders()
    _share_one_http_client()


def _check_import(module: str) -> None:
    try:
        importlib.import_module(module)
    except Exception as error:  # other releases of its dependencies may raise anything
        cause = f"{sys.executable} can't import {module} ({reason(error):.100})"
        raise Unusable(f"{cause}; {installation('verifiers')}") from None


def limit_commands(seconds: float) -> None:
    """Give each command of the bash harness this long, in place of an hour. The harness then tells the policy."""
    from verifiers.v1.harnesses.bash import harness

    source = harness.CHAT_PROGRAM_SOURCE.replace("timeout=3600", f"timeout={seconds:g}")
    patch(harness, "CHAT_PROGRAM_SOURCE", source)


def _run_scripts_without_downloads() -> None:
    """Have the subprocess runtime run the null and bash harnesses by this interpreter, which has what they need."""
    from verifiers.v1.harnesses.utils.launch import CHAT_PROGRAM
    from verifiers.v1.runtimes import Runtime, SubprocessRuntime

    async def prepare_uv_script(runtime: Any, script: str | bytes, *arguments: Any, **options: Any) -> list[str]:
        if isinstance(script, str) and script.startswith(CHAT_PROGRAM):
            await runtime.write(".harness.py", script.encode())
            return [sys.executable, str(runtime.workdir / ".harness.py")]
        if not shutil.which("uv"):
            raise RuntimeError("this task set runs a script with uv, which is not on PATH; install it")
        return await Runtime.prepare_uv_script(runtime, script, *arguments, **options)

    patch(SubprocessRuntime, "Runtime.prepare_uv_script", prepare_uv_script)


def _read_harbor_folders() -> None:
    """Let Harbor's `dataset` be a folder of tasks. verifiers' way to local tasks is a copy that it never updates."""
    from verifiers.v1.tasksets.harbor import taskset

    download = taskset.dataset_dir

    def dataset_dir(config: Any) -> Path:
        _check_import("harbor.models.task.task")
        if config.dataset.startswith(("/", "./", "../")):
            if not Path(config.dataset).is_dir():
                raise Unusable(
                    f"{config.dataset} is not a folder; name your tasks, in Harbor's format, in "
                    "environment.verifiers.env.taskset.dataset"
                )
            return Path(config.dataset).resolve()
        return download(config)

    patch(taskset, "dataset_dir", dataset_dir)


def _share_one_http_client() -> None:
    """verifiers keeps an HTTP client, with its certificates, for every base URL, and each episode has its own URL."""
    import httpx
    from verifiers.v1.clients import eval as relay

    build = relay.build_async_httpx
    limits = httpx.Limits(max_connections=None, max_keepalive_connections=0)
    shared = httpx.AsyncClient(timeout=None, limits=limits, verify=False, trust_env=False)  # plain HTTP on loopback
    patch(relay, "build_async_httpx", lambda config: shared if config.api_key_var == NO_KEY else build(config))


def _config(settings: dict[str, Any]) -> Any:
    """Return verifiers' config. An agent has the user's harness and runtime, else the author's, else the safe one."""
    from verifiers.v1.configs.agent import agent_config_fields
    from verifiers.v1.runtimes import runtime_is_local
    from verifiers.v1.utils.loaders import default_harness_id, resolve_env_config

    given = with_variables(settings["env"], f"{KEY}.env")
    given["taskset"] = given.get("taskset", {}) | {"id": settings["taskset"]}
    for name, agent in agent_config_fields(resolve_env_config(deepcopy(given))).items():
        own = given.setdefault(name, {})
        if "type" not in own.get("runtime", {}) and not runtime_is_local(agent.runtime):
            own["runtime"] = own.get("runtime", {}) | {"type": "subprocess"}
        if agent.harness is None and default_harness_id(settings["taskset"]) == "bash":
            runtime = own.get("runtime", {}).get("type", agent.runtime.type)
            needs_shell = runtime != "subprocess" and has_harbor_tasks(settings["taskset"])
            own["harness"] = {"id": "bash" if needs_shell else "null"}
    return resolve_env_config(given)


def _check_harnesses(config: Any, allows_code: bool) -> None:
    from verifiers.v1.utils.loaders import harness_class

    for name, harness in config.agent_harnesses().items():
        if getattr(config, name).runtime.type != "subprocess":
            continue
        kind, container = harness_class(harness.id), advise_container(name)
        if kind.EXECUTES_CODE and not allows_code:
            raise Unusable(
                f"{KEY}: the harness {harness.id} executes the model's output, here without a sandbox; {container}, "
                f"or accept that with {KEY}.allow_code_execution=true"
            )
        if kind.NEEDS_CONTAINER:
            raise Unusable(f"{KEY}: the harness {harness.id} needs a container; {container}")


def tool_servers(environment: Any) -> list[Any]:
    taskset = environment.taskset
    return [*taskset.toolsets(taskset.config), *taskset.task_type().toolsets(taskset.config.task)]


def _check_tool_servers(environment: Any, given: dict[str, Any]) -> None:
    from verifiers.v1.runtimes import runtime_is_local

    for server in tool_servers(environment):
        config = server.config
        is_started = not config.url and not getattr(config, "colocated", False)
        is_chosen = json.dumps({"type": config.runtime.type})[1:-1] in json.dumps(given)
        if is_started and not runtime_is_local(config.runtime) and not is_chosen:
            raise Unusable(
                f"{KEY}: {type(server).__name__} would run in the cloud service {config.runtime.type}; choose its "
                f"runtime.type in {KEY}.env.taskset"
            )
