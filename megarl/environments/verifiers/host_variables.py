"""A container gets only those variables of the host that environment.verifiers.host_variables names.

Tasks may come from anyone, and the policy reads whatever its container has.
"""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Mapping
from typing import Any

from megarl.plugins.loader import Unusable
from megarl.runtime.libraries.patches import patch

KEY = "environment.verifiers.host_variables"
# Apptainer passes these on even with --cleanenv, and Podman the proxies, whose URLs may hold a password.
_PROXY = re.compile(r"(?i)(https?|ftp|all|no)_proxy")
_FOR_APPTAINER = re.compile(r"(APPTAINER|SINGULARITY)ENV_.+")


def limit_templates(named: Collection[str]) -> None:
    """Have Harbor's ${NAME} read only these variables. Any other gets its default, as if it weren't set."""
    from verifiers.v1.tasksets.harbor import taskset

    patch(taskset, "resolve_env", lambda values: _resolved(values, named, "a task"))


def check_task(task: Any, named: Collection[str]) -> None:
    """Raise Unusable if a Harbor task needs a variable that isn't named."""
    data = task.data
    for values in (data.env, data.verifier_env, data.verifier.env if data.verifier else {}):
        _refuse_unnamed(values, named, f"task {data.name or data.idx}")


def passed_by_apptainer(named: Collection[str]) -> list[str]:
    """Return the variables of this process that Apptainer would pass on although they aren't named."""
    passed = (name for name in os.environ if _PROXY.fullmatch(name) or _FOR_APPTAINER.fullmatch(name))
    return [name for name in passed if name not in named]


def podman_options(named: Collection[str]) -> list[str]:
    """Return the options of `podman run` that pass on only the named proxies."""
    proxies = [name for name in named if _PROXY.fullmatch(name)]
    return ["--http-proxy=false", *(f"--env={name}" for name in proxies)]


def _resolved(values: Mapping[str, str], named: Collection[str], who: str) -> dict[str, str]:
    if not values:  # Harbor may not be installed
        return {}
    from harbor.utils.env import get_required_host_vars, resolve_env_vars

    _refuse_unnamed(values, named, who)
    resolved = {}
    for key, value in values.items():
        defaults = [default for name, default in get_required_host_vars({key: value}) if name not in named]
        resolved[key] = defaults[0] if defaults else resolve_env_vars({key: value})[key]
    return resolved


def _refuse_unnamed(values: Mapping[str, str], named: Collection[str], who: str) -> None:
    from harbor.utils.env import get_required_host_vars

    needed = {name for name, default in get_required_host_vars(dict(values)) if default is None}
    if unnamed := sorted(needed - {*named}):
        raise Unusable(
            f"{who} asks for the host's {', '.join(unnamed)}, which the policy could read; leave that task out, or "
            f"allow this with '{KEY}=[{','.join([*named, *unnamed])}]'"
        )
