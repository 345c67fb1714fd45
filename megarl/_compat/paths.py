"""Import paths of earlier releases, and what each one gives today."""

# (old package, new package) -> the modules that kept their names.
REGROUPED = {
    ("megarl", "megarl.commands"): "doctor help",
    ("megarl", "megarl.monitoring"): "alarms metrics profiling prometheus",
    ("megarl", "megarl.run"): "launcher resume",
    ("megarl", "megarl.runtime"): "files machine memory phases processes versions",
    ("megarl", "megarl.runtime.distributed"): "rank watchdog",
    ("megarl.algorithms", "megarl.recipes"): "clips definitions fields listing recipe validation",
    ("megarl.data", "megarl.data.batches"): "batching image_tokens packing prefix_tree",
    ("megarl.learner", "megarl.learner.checkpoints"): """
        base_model checkpoint integrity optimizer_checkpoint saving shards""",
    ("megarl.learner", "megarl.learner.conversion"): "certificate compare convert",
    ("megarl.learner", "megarl.learner.modules"): "delta_net experts layers lora packed routing shared_prompts",
    ("megarl.models", "megarl.models.families"): """
        deepseek_v3 gemma3 glm4_moe gpt_oss llama mistral qwen2 qwen3 qwen3_5 qwen3_5_moe qwen3_moe""",
    ("megarl.models", "megarl.models.storage"): """
        carried dequantize export find_checkpoint find_model generation hub hugging_face quantization
        restricted_pickle weight_files""",
    ("megarl.rewards", "megarl.rewards.math"): "equations guards library lists normalise prose rational restated units",
    ("megarl.rollout", "megarl.rollout.engines"): "engine messages pool ray worker",
    ("megarl.rollout", "megarl.rollout.multi_turn"): "dialogue episodes parser_worker parsing",
    ("megarl.rollout", "megarl.rollout.weight_sync"): "clock transfer vllm_worker",
    ("megarl.rollout", "megarl.workers"): "background connection",
    ("megarl.rollout.engines", "megarl.workers"): "background connection",
    ("megarl.runtime", "megarl.runtime.distributed"): "rank rdma rendezvous watchdog",
    ("megarl.runtime", "megarl.runtime.fork"): "standby startup",
    ("megarl.runtime", "megarl.workers"): "background ipc",
    ("megarl.tools", "megarl.commands"): "diff prepare_data prove_resume",
}
# Old module -> the module that took its place.
MOVED = {f"{old}.{name}": f"{new}.{name}" for (old, new), names in REGROUPED.items() for name in names.split()}
MOVED |= {
    "megarl.algorithms.contradictions": "megarl.recipes.validation",
    "megarl.algorithms.own": "megarl.algorithms.custom",
    "megarl.algorithms.recipes": "megarl.recipes.published",
    "megarl.bars": "megarl.monitoring.progress",
    "megarl.by_token": "megarl.monitoring.token_trace",
    "megarl.config.files": "megarl.config.load",
    "megarl.data.faithful": "megarl.data.prompt_checks",
    "megarl.data.overlap": "megarl.data.decontamination",
    "megarl.data.plan": "megarl.data.batches.batching",
    "megarl.estimates": "megarl.monitoring.pass_at_k",
    "megarl.evaluation": "megarl.run.eval_store",
    "megarl.evaluation_folder": "megarl.run.eval_store",
    "megarl.gpu_budget": "megarl.planner.memory",
    "megarl.inputs": "megarl.run.fingerprints",
    "megarl.learner.cpu.device": "megarl.learner.cpu",
    "megarl.learner.cpu.spec": "megarl.learner.modules.layers",
    "megarl.models.checkpoints": "megarl.models.storage.find_checkpoint",
    "megarl.models.files": "megarl.models.storage.hugging_face",
    "megarl.new_config": "megarl.commands.init",
    "megarl.plan": "megarl.planner.search",
    "megarl.plugins.process": "megarl.workers.process",
    "megarl.report.alarms": "megarl.monitoring.alarm_rules",
    "megarl.report.command": "megarl.commands.report",
    "megarl.rewards.alarm": "megarl.monitoring.reward_alarms",
    "megarl.rewards.layout": "megarl.rewards.format",
    "megarl.rollout.engines.fleet": "megarl.rollout.engines.supervisor",
    "megarl.rollout.engines.hosts": "megarl.rollout.engines.nodes",
    "megarl.rollout.engines.member": "megarl.rollout.engines.replica",
    "megarl.rollout.engines.scheduling": "megarl.rollout.engines.router",
    "megarl.rollout.engines.wake_check": "megarl.rollout.placement",
    "megarl.rollout.fleet": "megarl.rollout.engines.supervisor",
    "megarl.rollout.hosts": "megarl.rollout.engines.nodes",
    "megarl.rollout.kept": "megarl.rollout.journal",
    "megarl.rollout.member": "megarl.rollout.engines.replica",
    "megarl.rollout.probe": "megarl.rollout.controller",
    "megarl.rollout.reading": "megarl.rollout.decoding",
    "megarl.rollout.witness": "megarl.rollout.weight_sync.verify",
    "megarl.runlog": "megarl.monitoring.logger",
    "megarl.speed": "megarl.planner.flops",
    "megarl.stream": "megarl.workers.ipc",
    "megarl.sums": "megarl.algorithms.reductions",
    "megarl.tools": "megarl.commands",
    "megarl.tools.convert_checkpoint": "megarl.commands.convert",
    "megarl.user_files": "megarl.plugins.snapshot",
    "megarl.user_function": "megarl.plugins.loader",
}

ADAPTERS = "megarl._compat.adapters"
ALIASES = "megarl._compat.aliases"
# Module -> names, or "Class.member", that it no longer defines -> the module that does, or "module:other_name".
RESTORED = {
    "megarl.algorithms.credit": {"Groups.excess": ALIASES},
    "megarl.algorithms.custom": dict.fromkeys(("TOKENS", "own_advantages", "own_objective"), "megarl._compat.custom")
    | dict.fromkeys(("TRIED_LENGTHS", "check_own"), "megarl.algorithms.trial")
    | {f"own_{name}": f"megarl.algorithms.custom:custom_{name}" for name in ("function", "functions")},
    "megarl.recipes.fields": {"RecipeFields.samples_on": ALIASES},
    "megarl.algorithms.loss": {
        "count_present": ADAPTERS,
        "token_weights": ADAPTERS,
        "needs_advantage": "megarl.algorithms.loss:skips_zero_advantage",
        "ratio_of": "megarl.algorithms.loss:log_ratio_of",
    },
    "megarl.algorithms.mismatch": {"REJECTS_SEQUENCES": ADAPTERS},
    "megarl.recipes.validation": {"CLIP_BOUNDS": "megarl.recipes.clips"},
    "megarl.batch": {
        "Batch.teaches": ALIASES,
        "Kept": "megarl.data.batches.samples:SelectedSamples",
        "Samples": "megarl.data.batches.samples:PackedSamples",
        "Sequences": "megarl.data.batches.samples",
    },
    "megarl.cli": dict.fromkeys(("EXAMPLES", "ON_RANKS", "TOOLS"), ADAPTERS),
    "megarl.commands.doctor": dict.fromkeys(
        ("ADAPTERS", "DRIVER", "INSTALLATION", "KERNEL_SECONDS", "KERNEL_TRIAL", "PARTS", "RDMA_GUIDE")
        + ("between_nodes", "collectives", "cudnn_folders", "engine", "engine_kernels", "gpus", "layers")
        + ("optimizer", "token_losses"),
        "megarl.commands.doctor_parts",
    ),
    "megarl.config.load": {"apply_override": ADAPTERS},
    "megarl.config.rollout": {"RolloutConfig.truncates_alone": ALIASES},
    "megarl.config.sections": dict.fromkeys(("EvalSet", "eval_sets"), "megarl.config.evaluation_sets"),
    "megarl.data.batch": {
        "build_batch": ADAPTERS,
        "build_demonstration_batch": "megarl.batch",
        "minibatches": ADAPTERS,
    },
    "megarl.data.batches.batching": {
        "Deal": "megarl.data.batches.batching:RankBatch",
        "Share": "megarl.data.batches.batching:RankMinibatch",
    },
    "megarl.data.batches.samples": {"SelectedSamples.teaches": ALIASES},
    "megarl.data.columns": {"turns_of": ADAPTERS},
    "megarl.data.loading": {"read_problems": ADAPTERS},
    "megarl.data.templates": dict.fromkeys(
        ("CALL_ID", "OPENINGS", "Frame", "frame", "closing_tokens", "role_tokens")
        + ("probe_call", "ends_of_turn", "messages_behind", "check_opens_turn", "special_ids"),
        "megarl.data.turn_frame",
    ),
    "megarl.learner.agreement": dict.fromkeys(("probe_agreement", "check_agreement", "step_agreement"), ADAPTERS)
    | dict.fromkeys(("LIMITS", "LIMIT_KEY"), "megarl.learner.mismatch_limits"),
    "megarl.learner.checkpoints.checkpoint": dict.fromkeys(
        ("FILES", "READ_BYTES"), "megarl.learner.checkpoints.integrity"
    ),
    "megarl.learner.cpu": {"patch_megatron": ADAPTERS},
    "megarl.learner.learner": {
        "Loss": "megarl.learner.passes",
        "Outputs": "megarl.learner.passes",
        "Learner.deal": "megarl.learner.scatter:scatter",
        "Learner.renew_reference": ALIASES,
    }
    | dict.fromkeys(("Learner.at_rest", "Learner.lent_bytes"), ADAPTERS),
    "megarl.learner.model": dict.fromkeys(("can_share_prompts", "prefix_sharing"), ADAPTERS),
    "megarl.models.families.qwen3_5": {"FP8_FEATURES": "megarl.models.fp8_shapes"},
    "megarl.models.family": {"rope_type": ADAPTERS, "rotary_inv_freq": ADAPTERS},
    "megarl.models.storage.hugging_face": {"ROWS": "megarl.models.storage.weight_files"},
    "megarl.monitoring.alarms": {"WATCHED": ADAPTERS},
    "megarl.monitoring.logger": {"PACKAGES": "megarl.runtime.versions", "RunLog.stop_requested": ADAPTERS},
    "megarl.monitoring.metrics": {"mismatch_metrics": ADAPTERS},
    "megarl.monitoring.reward_alarms": {"ALARM_SHARE": "megarl.monitoring.alarm_rules:FAILED_VERDICTS"},
    "megarl.ops.kernels": {"linear_stats": "megarl._compat.logprob"},
    "megarl.ops.logprob": {"VocabularySlice": "megarl.ops.linear", "logprob_and_entropy": "megarl._compat.logprob"},
    "megarl.planner.memory": {"of_fullest_stage": ADAPTERS},
    "megarl.planner.search": dict.fromkeys(("COPIED", "HOST"), ADAPTERS)
    | dict.fromkeys(("MOST_GPUS", "SHOWN", "SYNCS_PLANNED", "plan"), "megarl.commands.plan")
    | dict.fromkeys(("ALL_REDUCE", "EXPERT", "MATH", "MEMORY", "NETWORK"), "megarl.planner.step_time"),
    "megarl.preflight": {"CHANGEABLE": "megarl.run.resume"}
    | dict.fromkeys(("check_own_gpus", "idle_gpus"), "megarl.preflight.machine"),
    "megarl.published": {"SETTINGS": "megarl.config.published", "published_values": ADAPTERS},
    "megarl.rewards": {"check_name": ADAPTERS},
    "megarl.rewards.user": {"NAME": ADAPTERS, "verdict": ADAPTERS},
    "megarl.rollout.engines.engine": dict.fromkeys(
        ("PREFILL_TOKENS", "check_engine_options", "cpu_cache_bytes", "engine_options", "weights_dtype"),
        "megarl.rollout.engines.options",
    )
    | {"EngineDied": "megarl.workers.failures:WorkerDied", "Here": "megarl.rollout.engines.engine:SingleNodeLauncher"},
    "megarl.rollout.engines.nodes": {"Host": f"{ADAPTERS}:node_agent"},
    "megarl.rollout.engines.pool": {"RolloutPool.members": ADAPTERS, "RolloutPool.has_news": ALIASES},
    "megarl.rollout.engines.supervisor": {"START_SECONDS": "megarl.config.rollout"},
    "megarl.rollout.journal": {"KeptResponses": "megarl.rollout.journal:Journal"},
    "megarl.rollout.source": dict.fromkeys(("StalenessError", "check_staleness"), "megarl.rollout.controller")
    | {f"RolloutSource.{name}": ADAPTERS for name in ("update_weights", "next_rollout", "evaluate", "wait_ready")}
    | {f"RolloutSource.{name}": ADAPTERS for name in ("claim_memory", "sampler", "sync")}
    | {f"RolloutSource.{name}": ADAPTERS for name in ("train_prompts", "eval_prompts")}
    | {"RolloutSource.go_on": ALIASES},
    "megarl.run.eval_store": {"MODEL_FILES": "megarl.run.fingerprints"},
    "megarl.run.launcher": dict.fromkeys(("join_launcher", "launched_by_megarl"), "megarl.runtime.distributed.rank"),
    "megarl.runtime.phases": {"get_on": "megarl.runtime.phases:report_progress"},
    "megarl.runtime.processes": dict.fromkeys(("cores", "memory_left"), "megarl.runtime.cgroups"),
    "megarl.services.secrets": dict.fromkeys(
        ("HIDDEN", "PLAIN", "SHORTEST", "URL", "Secrets", "public"), "megarl.runtime.secrets"
    ),
    "megarl.sft": {"load_demonstrations": ADAPTERS},
    "megarl.study.config": {"Scale": "megarl.study.section"},
    "megarl.study.runner": {"read_metrics": f"{ADAPTERS}:metrics_of_row"},
    "megarl.types": {
        "Batch": ADAPTERS,
        "Sample.own_tokens": ALIASES,
        "Untrustworthy": "megarl.types:UntrustedSamplesError",
    },
    "megarl.workers.connection": {"Door": "megarl.workers.connection:Listener"},
    "megarl.workers.process": {"ProcessLost": "megarl.workers.failures:WorkerDied"}
    | dict.fromkeys(("join_parent", "waited_for_core"), "megarl.workers.user_code"),
}
# Module -> old name -> today's name in the same module.
_RENAMED = {
    "algorithms.credit": {"ROUNDING": "ROUNDING_STD", "EQUAL": "ROUNDING_RTOL"},
    "batch": {"OF_SEQUENCE": "PER_SEQUENCE_FIELDS"},
    "learner.agreement": {
        "Judge": "MismatchCheck",
        "refuse": "raise_on_mismatch",
        "probed_evaluation": "evaluation_groups_to_score",
    },
    "learner.heads": {f"{kind}_loss_of": f"make_{kind}_loss" for kind in ("policy", "token", "value")},
    "learner.modules.routing": {"weigh_balance": "set_aux_loss_coeff"},
    "learner.weights": {"own_weights": "unique_weights"},
    "rewards.pool": {"MOST_WORKERS": "MAX_WORKERS"},
    "rollout.rounds": {
        "MOST_TIMES": "MAX_EVEN_SHARES",
        "sample_on": "sample_adaptively",
        "spend": "sample_within_budget",
    },
    "rollout.sampler": {"all_of": "gather_draws", "at_once": "gather_or_cancel"},
    "rollout.selection": {"make_up_terms": "fill_reward_terms"},
}
for _module, _names in _RENAMED.items():
    RESTORED.setdefault(f"megarl.{_module}", {}).update({old: f"megarl.{_module}:{new}" for old, new in _names.items()})
