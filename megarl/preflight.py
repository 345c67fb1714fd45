"""All checks that can refuse a run before a rank starts: model, layout, data, run folder."""

from __future__ import annotations

import importlib.util
import os
import sys
from contextlib import closing
from pathlib import Path

from megarl.algorithms.custom import check_own
from megarl.config import Config
from megarl.config.sections import RolloutConfig
from megarl.data.loading import Splits, load_splits
from megarl.model_checks import check_model, check_reference
from megarl.models.family import architecture, read_hf_config
from megarl.plugins.loader import gives_scores, terms
from megarl.rewards import needs_rows
from megarl.rewards.trial import check_tests, try_reward
from megarl.run.fingerprints import rows_are_used
from megarl.run.launcher import rank_count
from megarl.run.resume import check_inputs, check_run_folder, held_by
from megarl.run.retention import check_metric
from megarl.run.stages import find_origin
from megarl.runtime.imports import without_wandb
from megarl.runtime.machine import check_shared_memory, has_bf16_products, unusable_gpus, usable_gpus
from megarl.runtime.terminal import warn
from megarl.runtime.versions import package_versions
from megarl.types import UserError


def check_run(config: Config, command: str, resume: bool, *, weights: bool = True) -> Splits:
    """Check a run and return its data's problems. Raises UserError naming the key or row, and what would be legal.

    Without `weights`, the models' weight files are not needed.
    """
    check_run_folder(config, command, resume)
    check_precision(config)
    check_machine(config, generates=command != "sft")
    check_model(config, command, weights=weights)
    if weights:
        find_origin(config)
    if command == "train":
        check_reference(config, weights=weights)
        check_own(config.recipe)
    check_gpu_memory(config, command)
    problems = check_data(config, command, resume)
    if config.run.keep_best:
        check_metric(config, command, sorted({problem.source for problem in problems.get("eval", ())}))
    check_reward(config, command, problems)
    if config.environment.name and command != "sft":
        from megarl.rollout.multi_turn.episodes import check_environment

        check_environment(config)
    check_prompts(config, command, problems)
    if resume:
        check_inputs(config, problems)
    check_lengths(config, command, problems)
    return problems


def check_machine(config: Config, generates: bool = True) -> None:
    """Check ranks and engines against the GPUs of this machine; without GPUs, only the CPU's limits apply."""
    import torch

    from megarl.rollout.engines.engine import check_node_count, engine_gpus, ranks_here
    from megarl.rollout.engines.options import check_engine_options

    check_shared_memory()
    gpus = usable_gpus()
    if unusable := unusable_gpus():
        if generates and "vllm" in package_versions(["vllm"]):
            raise UserError(
                f"torch {torch.__version__} can't use this machine's {unusable} GPUs, which the installed vLLM needs; "
                "megarl doctor says what to install"
            )
        print(
            f"megarl: warning: running on the CPU: torch {torch.__version__} can't use this machine's {unusable} GPUs; "
            "install its build for CUDA, or a newer driver (580 for CUDA 13)",
            file=sys.stderr,
        )
    rollout = config.rollout
    size, on_these_nodes = rollout.gpus_per_node, generates and rollout.placement != "ray"
    if on_these_nodes and 0 < gpus < size:  # on a CPU an engine is that many processes
        raise UserError(
            f"rollout.tensor_parallel_size={rollout.tensor_parallel_size} needs {size} GPUs on a node; this machine "
            f"has {gpus}: lower it, or raise rollout.nodes_per_engine"
        )
    here = ranks_here() if "RANK" in os.environ else rank_count(config.learner, gpus)
    nodes = int(os.environ.get("WORLD_SIZE") or here) // here if here else 1
    if generates:  # a Ray cluster's hardware is checked once it is known
        check_engine_options(config, on_gpu=gpus > 0 or not on_these_nodes)
    if on_these_nodes and here:
        check_node_count(config, min(nodes, rollout.engine_nodes))
    if on_these_nodes and gpus:
        check_own_gpus(config, len(engine_gpus(config, here)) // size * (nodes // rollout.nodes_per_engine))
    if here and config.learner.tensor_model_parallel_size > here:
        print(
            f"megarl: warning: learner.tensor_model_parallel_size={config.learner.tensor_model_parallel_size} spans "
            f"nodes of {here} ranks, and is slow between them; use at most {here}",
            file=sys.stderr,
        )
    if generates and (idle := idle_gpus(config.rollout, gpus, nodes)):
        print(f"megarl: warning: {idle}", file=sys.stderr)
    if generates and config.rollout.placement == "ray" and importlib.util.find_spec("ray") is None:
        raise UserError("rollout.placement=ray needs ray: pip install ray, or set it to colocated")
    if config.run.wandb_project and importlib.util.find_spec("wandb") is None:
        raise UserError("run.wandb_project is set but wandb is not installed; pip install wandb, or set it to null")


def check_own_gpus(config: Config, room: int) -> None:
    """Check that engines with GPUs to themselves fit; `room` of them fit side by side on all nodes together."""
    rollout = config.rollout
    if rollout.placement == "disaggregated" and -(-rollout.engines // room) * config.engine_share > 1:
        raise UserError(
            f"rollout.engines={rollout.engines}, but the GPUs that ranks leave have room for {room} of "
            f"rollout.tensor_parallel_size={rollout.tensor_parallel_size}; use at most {room}, or start fewer ranks"
        )


def idle_gpus(rollout: RolloutConfig, gpus: int, nodes: int = 1) -> str | None:
    """Return one line if engines could use more of the GPUs that each node has, else None."""
    most, gpus = gpus // rollout.gpus_per_node * (nodes // rollout.nodes_per_engine), gpus * nodes
    if rollout.placement != "colocated" or rollout.engines >= most:
        return None
    idle = gpus - rollout.engines * rollout.tensor_parallel_size
    return f"{idle} of {gpus} GPUs generate nothing; use rollout.engines={most} instead of {rollout.engines}"


def check_precision(config: Config) -> None:
    """Refuse fp8 without the hardware. bf16 runs anywhere, but on a CPU without bf16 instructions it is no faster than
    fp32."""
    import torch

    if config.model.precision == "fp8":  # only then: this imports Megatron
        with without_wandb():
            from megarl.learner.model import check_precision

        check_precision(config.model.precision)
    if config.model.precision == "bf16" and not (torch.cuda.is_available() or has_bf16_products()):
        print(
            "megarl: warning: model.precision=bf16: this CPU has no native bf16 matmul (AMX or AVX-512) and "
            "emulates it: fp32 is as fast here, and more exact",
            file=sys.stderr,
        )


def check_gpu_memory(config: Config, command: str) -> None:
    """Check that colocated engines fit beside the learner, if this machine has GPUs. Estimates only warn."""
    import torch

    from megarl.config.attention import has_fused_layers
    from megarl.config.checkpoint_format import choose_format
    from megarl.planner.host_memory import describe, host_gib
    from megarl.planner.memory import RESERVE, budget, check_budget, of_rollout, of_update
    from megarl.rollout.engines.engine import ranks_here
    from megarl.runtime.memory import GIB
    from megarl.runtime.processes import memory_limit

    if command != "train" or config.rollout.placement != "colocated" or not torch.cuda.is_available():
        return
    gpus = torch.cuda.device_count()
    if "RANK" in os.environ:
        ranks, here = int(os.environ["WORLD_SIZE"]), ranks_here()
    else:
        ranks = here = rank_count(config.learner, gpus)
    if here is None:  # then the number of nodes that share the engines is unknown, too
        return
    if here > gpus:
        raise UserError(
            f"this node's {here} ranks see {gpus} GPUs, and engines share those: start at most as many ranks as GPUs, "
            "and let each see them all (srun --gpus-per-node, not --gpus-per-task)"
        )
    total = min(torch.cuda.get_device_properties(gpu).total_memory for gpu in range(gpus)) / GIB
    arch = architecture(read_hf_config(config.model.path))
    own_layers = not has_fused_layers(arch, config.learner, torch.bfloat16)
    of = budget(config, arch, ranks, gpus * (ranks // here), total, own_layers)
    check_budget(config, of)
    if (updating := of_update(config, of)) > total * (1 - RESERVE):
        print(
            f"megarl: warning: an update may take {updating:.0f} GiB of a GPU's {total:.0f}: lower "
            "learner.micro_batch_tokens, use learner.recompute=selective or full, or another layout (megarl plan)",
            file=sys.stderr,
        )
    if config.engines_sleep and (generating := of_rollout(config, of)) > total:
        print(
            f"megarl: warning: engines may fail to wake after the first step: with about {of.nccl:.0f} GiB for NCCL, "
            f"they and the learner take {generating:.0f} GiB of a GPU's {total:.0f}; lower "
            f"rollout.gpu_memory_utilization={config.engine_share:g}",
            file=sys.stderr,
        )
    host = host_gib(config, arch, of, ranks, here, choose_format(config, arch, ranks, here, memory_limit()))
    if sum(host.values()) > memory_limit() / GIB:
        print(
            f"megarl: warning: this node has {memory_limit() / GIB:,.0f} GiB of memory, and the run may take "
            f"{describe(host)}; ask for more memory, or use more nodes",
            file=sys.stderr,
        )


def check_data(config: Config, command: str, resume: bool = False) -> Splits:
    """Return the problems of each split that the command uses. Raises UserError for what can't be read."""
    problems = load_splits(config.data, command, whole_rows=rows_are_used(config), resume=resume)
    if command != "eval" and config.schedule.prompts_per_step > len(problems["train"]):
        raise UserError(
            f"schedule.prompts_per_step={config.schedule.prompts_per_step} is more than the {len(problems['train'])} "
            f"rows of data.train={config.data.train}; use at most that"
        )
    return problems


def check_prompts(config: Config, command: str, problems: Splits) -> None:
    """Check what templates and tokenizer make of the problems, and of a response that the reward would accept.

    Warnings go to standard error.
    """
    from megarl.data import prompt_checks as faithful
    from megarl.data.demonstrations import is_legacy, text_only
    from megarl.data.tokenizer import load_tokenizer
    from megarl.models.storage.find_checkpoint import latest_checkpoint
    from megarl.rollout.decoding import Reader
    from megarl.rollout.multi_turn.parsing import Parser

    tokenizer = load_tokenizer(config.model.path)
    vocabulary = read_hf_config(config.model.path).vocab_size
    if command == "sft" and is_legacy(latest_checkpoint(Path(config.run.dir) / "checkpoints")):
        problems = {split: text_only(rows) for split, rows in problems.items()}
    warnings = [
        warning
        for split in problems.values()
        for warning in faithful.check_prompts(
            config.data, split, tokenizer, vocabulary, with_responses=command == "sft"
        )
    ]
    if command != "sft":
        reader = Reader(config, tokenizer)
        if config.learns_from_rewards or "eval" in problems:
            reader.check(config)
        if config.environment.name:
            with closing(Parser(config, reader)) as parser:
                parser.check()
    for warning in dict.fromkeys(warnings):
        warn(warning)


def check_lengths(config: Config, command: str, problems: Splits) -> None:
    """Check that the token limits leave enough of every set. The problems remember which of them fit."""
    from megarl.data.demonstrations import Demonstrations, is_legacy
    from megarl.data.prompts import checked_prompts
    from megarl.data.tokenizer import load_tokenizer
    from megarl.models.storage.find_checkpoint import latest_checkpoint

    tokenizer, folder = load_tokenizer(config.model.path), Path(config.run.dir)
    for split, members in problems.items():
        if command == "sft":
            if not is_legacy(latest_checkpoint(folder / "checkpoints")):  # else it has passed this at its start
                Demonstrations(config, tokenizer, members, split)
            continue
        prompts = checked_prompts(config, split, tokenizer, members)
        for name in prompts.emptied:
            words = (
                f"data.max_prompt_tokens={config.data.max_prompt_tokens}: all {prompts.dropped_of[name]} prompts of "
                f"the evaluation set {name} are longer"
            )
            if held_by(folder) is None:
                raise UserError(f"{words}; raise it, or remove that set from data.eval")
            warn(f"{words}, so it has no results")  # earlier releases began such runs, and a resume can't change that


def check_reward(config: Config, command: str, problems: Splits) -> None:
    """Check that a worker can import the user's function, as in the run, and that the reward can use the references."""
    from megarl.rewards.countdown import parse_reference
    from megarl.rewards.references import CHECKED, report_unmatchable
    from megarl.rollout.sampler import reward_pool

    if command == "sft":
        return
    compares = set() if config.environment.name else CHECKED.keys() & terms(config.reward.name).keys()
    unanswered = [split for split, members in problems.items() if compares and not members[0].answer]
    if "eval" in unanswered or unanswered and config.learns_from_rewards:
        other = ", or remove data.eval" if command == "train" and not config.learns_from_rewards else ""
        raise UserError(
            f"reward.name={config.reward.name} compares with answers, but data.answer_key=null; name their "
            f"column{other}"
        )
    problems = {split: members for split, members in problems.items() if split not in unanswered}  # not graded
    if "code" in terms(config.reward.name):
        for split, members in problems.items():
            check_tests(f"data.{split}", (problem.as_prompt() for problem in members), config.reward.code.tests_key)
    if gives_scores(config.reward.name) or needs_rows(config.reward.name):
        size = config.schedule.samples_per_prompt if ":" in config.reward.name else 1
        with reward_pool(config.reward, say=lambda text: print(f"megarl: {text}", file=sys.stderr)) as pool:
            pool.check()
            for split, members in problems.items():
                try_reward(pool, config.reward.name, f"data.{split}", members[0].as_prompt(), size, config.run.steps)
    if "countdown" in terms(config.reward.name):
        for split, members in problems.items():
            for problem in members:
                try:
                    parse_reference(problem.answer)
                except ValueError as error:
                    raise UserError(f"{problem.id} (data.{split}): {error}") from None
    for name in sorted(compares):
        for split, members in problems.items():
            for warning in report_unmatchable(name, split, members):
                warn(warning)
