"""The training loop, which every rank runs. This is the only file that knows all the parts."""

from __future__ import annotations

import time
from functools import partial
from pathlib import Path
from typing import Any

from megarl.algorithms.credit import credit_groups
from megarl.batch import Kept
from megarl.config import Config
from megarl.data.prompts import Splits
from megarl.data.templates import ends_of_turn
from megarl.data.tokenizer import load_tokenizer
from megarl.learner.agreement import probe_agreement, probe_policy, step_agreement
from megarl.learner.checkpoint import CheckpointStore
from megarl.learner.learner import Learner
from megarl.learner.mesh import Mesh
from megarl.learner.nodes import join_run
from megarl.models.family import architecture, read_hf_config
from megarl.models.find_checkpoint import step_of
from megarl.models.weights import manifest
from megarl.monitoring.alarms import Alarms
from megarl.monitoring.logger import RunLog, summary
from megarl.monitoring.metrics import evaluation_metrics, sample_metrics, update_metrics
from megarl.monitoring.profiling import Profiler
from megarl.monitoring.token_trace import record_tokens
from megarl.planner.flops import speed_metrics
from megarl.rollout.source import RolloutSource
from megarl.run.stopping import Stop
from megarl.runtime.files import read_json
from megarl.runtime.memory import memory_of_ranks
from megarl.types import Metrics


def train(config: Config, problems: Splits, resume: bool = False) -> None:
    """Run `config` to its last step on rank 0's problems. Collective.

    Raises UserError before anything is generated, and Stopped after a save because of SIGTERM or a time limit.
    """
    started = time.time()
    hf_config = read_hf_config(config.model.path)
    mesh, store, checkpoint = join_run(config, resume)
    start = step_of(checkpoint) if checkpoint else 0
    recipe, tokenizer = config.recipe, load_tokenizer(config.model.path)
    ends = ends_of_turn(config.data, config.model.path, tokenizer)  # for the trained model's files
    # The metrics of a step that was saved without waiting for its evaluation.
    unevaluated: Metrics | None = read_json(checkpoint / "state.json").get("unevaluated") if checkpoint else None
    if checkpoint and start == config.run.steps and unevaluated is None:
        _export_again(config, hf_config, mesh, store, checkpoint)
        return

    with (
        Stop(Path(config.run.dir), Path(config.model.path), mesh) as stop,
        RunLog(config, leads=mesh.rank == 0, start=start) as log,
        RolloutSource(config, mesh, problems, tokenizer, manifest(architecture(hf_config)), log) as source,
    ):
        log.say(f"{mesh.layout}; {config.rollout.engines} vLLM engine(s), starting")
        mesh.wait_for_rank_0()
        source.claim_memory()
        learner = Learner(config, recipe, hf_config, mesh, temperature=config.rollout.temperature)
        source.give_up = stop.now

        def sync_weights(version: int) -> None:
            with log.phase("weight_sync"), learner.at_rest():
                source.update_weights(learner.weight_rounds, version)

        def evaluate(done: int) -> Metrics:
            with learner.at_rest():
                groups = source.evaluate(learner.weight_rounds)
            if stop.reason:
                return {}
            log.samples(f"eval_{done:06d}", groups or [])
            return (evaluation_metrics(groups) if groups else {}) | probe_policy(config, learner, groups)

        def save(done: int) -> None:
            state = {"evaluations": evaluations, "kl_coef": learner.kl_coef, "retired": source.retired}
            with log.phase("checkpoint"):
                store.write(done, learner.stored, config.model.path, state | {"unevaluated": unevaluated}, ends)

        evaluations: dict[str, Metrics] = {"before": {}, "after": {}}
        if resume and not checkpoint:
            log.say(f"no checkpoint in {store.folder} yet: starting at the first step")
        if checkpoint:
            log.say(f"resuming from {checkpoint}")
            state = store.load(checkpoint, learner.stored)
            source.retired = state.get("retired", {})
            evaluations, learner.kl_coef = state["evaluations"], state.get("kl_coef", recipe.kl_coef)
        sync_weights(start)
        if not checkpoint and config.data.eval:
            evaluations["before"] = evaluate(0)
            log.step(0, evaluations["before"])
        if unevaluated is not None:
            evaluations["after"] = evaluate(start)
            log.amend(start, evaluations["after"])
            learner.end_step(start, unevaluated)
            unevaluated = None
        log.take_times()
        done = saved = start
        alarms = Alarms(config, mesh, log, settle=partial(store.commit, wait=True))
        profiler = Profiler(config, mesh.rank, source.profile)

        stop.catch_sigterm()  # from here on there may be something to save
        for step in range(start, config.run.steps):
            profiler.begin(step + 1)
            with learner.at_rest():
                rollout = source.next_rollout(step, learner.weight_rounds)
            if stop.reason:
                break
            kept = None
            if rollout:
                credit = credit_groups(recipe, rollout.groups, config.rollout.max_response_tokens)
                kept = Kept(rollout.groups, credit)
            with log.phase("scatter"):
                sampled = learner.deal(kept, to_learn=True)
            with log.phase("annotate"):
                metrics = probe_agreement(config, learner, rollout)
                learned = learner.annotate(sampled, defer_first=True)
            if step == start and sampled.plan.tokens:
                log.say(f"learner.share_prompts={config.learner.share_prompts}: {sampled.plan.saving}")
            with log.phase("update"):
                updates = [learner.update(share, step, alarms.max_norm) for share in learner.updates(learned)]
            metrics |= update_metrics(learner.recipe, updates, mesh, alarms.max_norm)
            metrics |= step_agreement(config, mesh, step, sampled, learned, updates)
            metrics |= alarms.look(metrics, updates)
            record_tokens(learner, tokenizer, kept, updates)
            if rollout:
                metrics |= sample_metrics(rollout, learned.plan, step)
            done = step + 1
            if not stop.now():
                sync_weights(done)

            last = done == config.run.steps
            if config.data.eval and (last or config.run.is_due(done, config.run.evaluate_every)):
                if not stop.reason:
                    evaluations["after"] = evaluate(done)
                    metrics |= evaluations["after"]
                unevaluated = dict(metrics) if stop.reason else None
            if unevaluated is None:
                learner.end_step(done, metrics)
            if last or config.run.is_due(done, config.run.checkpoint_every):
                save(saved := done)
            metrics |= memory_of_ranks(mesh, learner.lent_bytes) | log.take_times()
            log.step(done, metrics | speed_metrics(learner, updates, metrics["time/update"]), rollout)
            # Commit after the step's record: a resumed run begins after both. The checkpoint takes effect a step later.
            store.commit(wait=saved < done)
            if stop.after_step(metrics, last):
                break
        if saved < done:
            save(done)
        store.commit(wait=True)
        profiler.end()

        if stop.reason:
            log.say(stop.message(done))
        else:
            if config.run.export:
                with log.phase("export"):
                    learner.export(log.folder / "hf", ends)
            if mesh.rank == 0:
                samples, seconds = log.total("samples/generated"), time.time() - started
                log.show(summary(config, evaluations["before"], evaluations["after"], samples, seconds, start))
    mesh.barrier()  # a rank that exits with a status ends the others
    mesh.close()
    stop.exit()


def _export_again(config: Config, hf_config: Any, mesh: Mesh, store: CheckpointStore, checkpoint: Path) -> None:
    """Repeat the export of a run that has all of its steps, as it may have ended before its export was complete."""
    done = step_of(checkpoint)
    with RunLog(config, leads=mesh.rank == 0, start=done) as log:
        log.say(f"{log.folder} has all of its {done} steps; a higher run.steps goes on")
        if config.run.export:
            learner = Learner(config, config.recipe, hf_config, mesh)
            store.load(checkpoint, learner.stored)
            ends = ends_of_turn(config.data, config.model.path, load_tokenizer(config.model.path))
            learner.export(log.folder / "hf", ends)
            log.say(f"trained model: {log.folder / 'hf'}")
    mesh.close()
