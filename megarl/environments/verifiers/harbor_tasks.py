"""Harbor's tasks that keep their tests' output, and that can be attempted without a policy."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from megarl.runtime.libraries.patches import expect

OUTPUT = "test_output"  # in a trace's `info`
_OUTPUT_CHARACTERS = 1000  # from the end of each stream


class _RecordingRuntime:
    def __init__(self, runtime: Any, trace: Any) -> None:
        self._runtime, self._trace = runtime, trace

    def __getattr__(self, name: str) -> Any:
        return getattr(self._runtime, name)

    async def run(self, command: list[str], variables: dict[str, str]) -> Any:
        result = await self._runtime.run(command, variables)
        if command[-1] == "/tests/test.sh":
            ends = (stream.strip()[-_OUTPUT_CHARACTERS:] for stream in (result.stdout, result.stderr))
            self._trace.info[OUTPUT] = "\n".join(filter(None, ends))
        return result


def recording(task_type: Any) -> Any:
    """Return a subclass of a HarborTask that leaves the end of its tests' output in the trace."""
    expect("HarborTask.run_verifier")

    class Recording(task_type):
        async def run_verifier(self, runtime: Any, trace: Any) -> Any:
            return await super().run_verifier(_RecordingRuntime(runtime, trace), trace)

    return Recording


def without_policy(task_type: Any, runs_solution: bool) -> Any:
    """Return a subclass whose agent is set up but never starts. The reference solution may run in its place."""
    from harbor.models.task.task import Task
    from verifiers.v1.rollout import resolve_agent_runtime
    from verifiers.v1.tasksets.harbor.taskset import make_tar, resolve_env
    from verifiers.v1.utils.decorators import invoke

    class Attempt(task_type):
        async def setup(self, runtime: Any, trace: Any) -> None:
            await invoke(super().setup, {"runtime": runtime, "trace": trace})
            trace.stop("validation")

        async def finalize(self, trace: Any, runtime: Any, *sidecars: Any) -> None:
            if runs_solution and not sidecars:  # as Harbor's agent `oracle` does
                folder, agent = Path(self.data.task_dir), await resolve_agent_runtime(runtime, self.data.agent_user)
                await runtime.write("/tmp/solution.tgz", make_tar(folder / "solution"))
                await runtime.run(["sh", "-c", "mkdir -p /solution && tar -xzmof /tmp/solution.tgz -C /solution"], {})
                await agent.run(["bash", "/solution/solve.sh"], resolve_env(Task(folder).config.solution.env))
            await super().finalize(trace, runtime, *sidecars)

    return Attempt
