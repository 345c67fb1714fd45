"""Import paths of earlier releases. Each one gives the very module that took its place, on first import."""

import importlib
import importlib.util
import sys
from importlib.machinery import ModuleSpec
from types import CodeType, ModuleType
from typing import Any

MOVED = {
    "megarl.alarms": "megarl.monitoring.alarms",
    "megarl.algorithms.contradictions": "megarl.algorithms.validation",
    "megarl.algorithms.own": "megarl.algorithms.custom",
    "megarl.bars": "megarl.monitoring.progress",
    "megarl.by_token": "megarl.monitoring.token_trace",
    "megarl.data.faithful": "megarl.data.prompt_checks",
    "megarl.data.overlap": "megarl.data.decontamination",
    "megarl.data.plan": "megarl.data.batching",
    "megarl.doctor": "megarl.commands.doctor",
    "megarl.estimates": "megarl.monitoring.pass_at_k",
    "megarl.evaluation_folder": "megarl.run.eval_store",
    "megarl.files": "megarl.runtime.files",
    "megarl.gpu_budget": "megarl.planner.memory",
    "megarl.help": "megarl.commands.help",
    "megarl.inputs": "megarl.run.fingerprints",
    "megarl.launcher": "megarl.run.launcher",
    "megarl.machine": "megarl.runtime.machine",
    "megarl.memory": "megarl.runtime.memory",
    "megarl.metrics": "megarl.monitoring.metrics",
    "megarl.new_config": "megarl.commands.init",
    "megarl.phases": "megarl.runtime.phases",
    "megarl.plan": "megarl.planner.search",
    "megarl.processes": "megarl.runtime.processes",
    "megarl.profiling": "megarl.monitoring.profiling",
    "megarl.prometheus": "megarl.monitoring.prometheus",
    "megarl.rank": "megarl.runtime.rank",
    "megarl.report.alarms": "megarl.monitoring.alarm_rules",
    "megarl.report.command": "megarl.commands.report",
    "megarl.resume": "megarl.run.resume",
    "megarl.rewards.alarm": "megarl.monitoring.reward_alarms",
    "megarl.rewards.algebra": "megarl.rewards.math.algebra",
    "megarl.rewards.choices": "megarl.rewards.math.choices",
    "megarl.rewards.equations": "megarl.rewards.math.equations",
    "megarl.rewards.guards": "megarl.rewards.math.guards",
    "megarl.rewards.identity": "megarl.rewards.math.identity",
    "megarl.rewards.library": "megarl.rewards.math.library",
    "megarl.rewards.lists": "megarl.rewards.math.lists",
    "megarl.rewards.normalise": "megarl.rewards.math.normalise",
    "megarl.rewards.prose": "megarl.rewards.math.prose",
    "megarl.rewards.rational": "megarl.rewards.math.rational",
    "megarl.rewards.relations": "megarl.rewards.math.relations",
    "megarl.rewards.restated": "megarl.rewards.math.restated",
    "megarl.rewards.units": "megarl.rewards.math.units",
    "megarl.rollout.background": "megarl.rollout.engines.background",
    "megarl.rollout.clock": "megarl.rollout.weight_sync.clock",
    "megarl.rollout.connection": "megarl.rollout.engines.connection",
    "megarl.rollout.copies": "megarl.rollout.weight_sync.broadcast",
    "megarl.rollout.engine": "megarl.rollout.engines.engine",
    "megarl.rollout.fleet": "megarl.rollout.engines.fleet",
    "megarl.rollout.hosts": "megarl.rollout.engines.hosts",
    "megarl.rollout.kept": "megarl.rollout.journal",
    "megarl.rollout.member": "megarl.rollout.engines.member",
    "megarl.rollout.messages": "megarl.rollout.engines.messages",
    "megarl.rollout.pool": "megarl.rollout.engines.pool",
    "megarl.rollout.ray": "megarl.rollout.engines.ray",
    "megarl.rollout.reading": "megarl.rollout.decoding",
    "megarl.rollout.transfer": "megarl.rollout.weight_sync.transfer",
    "megarl.rollout.vllm_transfer": "megarl.rollout.weight_sync.vllm_transfer",
    "megarl.rollout.vllm_worker": "megarl.rollout.weight_sync.vllm_worker",
    "megarl.rollout.witness": "megarl.rollout.weight_sync.verify",
    "megarl.rollout.worker": "megarl.rollout.engines.worker",
    "megarl.runlog": "megarl.monitoring.logger",
    "megarl.speed": "megarl.planner.flops",
    "megarl.stream": "megarl.runtime.ipc",
    "megarl.sums": "megarl.algorithms.reductions",
    "megarl.tools": "megarl.commands",
    "megarl.tools.convert_checkpoint": "megarl.commands.convert",
    "megarl.tools.diff": "megarl.commands.diff",
    "megarl.tools.prepare_data": "megarl.commands.prepare_data",
    "megarl.tools.prove_resume": "megarl.commands.prove_resume",
    "megarl.user_files": "megarl.plugins.snapshot",
    "megarl.user_function": "megarl.plugins.loader",
    "megarl.versions": "megarl.runtime.versions",
    "megarl.watchdog": "megarl.runtime.watchdog",
}


class MovedModules:
    """Finder and loader for the keys of MOVED."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if name not in MOVED:
            return None
        loader: Any = self
        return ModuleSpec(name, loader, origin=_current(name).origin)

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = importlib.import_module(MOVED[module.__name__])

    def get_code(self, name: str) -> CodeType:
        """For `python -m OLD.PATH`."""
        return _current(name).loader.get_code(MOVED[name])


def _current(name: str) -> Any:
    return importlib.util.find_spec(MOVED[name])


def install() -> None:
    sys.meta_path.insert(0, MovedModules())
