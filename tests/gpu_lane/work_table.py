"""Count the work of an update, megarl's and stock Megatron's, on the emulated GPU; write docs/results/work.md's table.

    PYTHONPATH=tests:tests/support python tests/gpu_lane/work_table.py [CONFIG ...]

With --kernels CASE, such as "qwen3_5_4b model.precision=fp8", it lists what differs by kernel instead.
"""

import json
import re
import sys
from collections import Counter, defaultdict
from pathlib import Path

import full_size

from megarl.models.family import read_hf_config

PAGE = Path(__file__).resolve().parents[2] / "docs/results/work.md"
RECORD = PAGE.with_suffix(".json")
# Config -> overrides of its learner. They are fixed, so that a change of the planner doesn't change the counts.
CONFIGS = {
    "qwen2_5_math_7b": ["learner.micro_batch_tokens=8192"],
    "qwen3_4b": ["learner.micro_batch_tokens=20480"],
    "qwen3_30b_a3b": [
        "learner.micro_batch_tokens=9216",
        "learner.tensor_model_parallel_size=2",
        "learner.recompute=selective",
    ],
    "qwen3_5_4b": ["learner.micro_batch_tokens=17408"],
}
PRECISIONS = ("bf16", "fp8")
PROMPT = 256  # tokens; megarl computes no logits for them, so longer prompts would flatter it
MICRO_BATCHES = 32  # of the update; from the second on, all do the same
WITH_TE = "stock with TE's loss"
UNITS = {"flop": 1e15, "bytes": 1e12, "launches": 1e3, "collective bytes": 1e12}
HEADER = """| Config | Precision | PFLOP | TB read and written | \
Launches, thousands | Collectives, TB | Host syncs: megarl / stock | Bytes against TE's loss |
|---|---|--:|--:|--:|--:|--:|--:|
"""


def counted(update, total=MICRO_BATCHES):
    """Return each count of update(n) by kernel or call site, extrapolated from one and two micro-batches."""
    from emulated_gpu.device import state
    from emulated_gpu.nccl import trace

    found = []
    for micro_batches in (1, 1, 2):  # the first makes the optimizer's state and caches
        step = update(micro_batches)
        state.reset()
        trace.clear()
        step()
        sent = Counter()
        for call in (call for calls in trace for call in calls if call.nccl):
            sent[call.name] += call.bytes
        counts = {"flop": {"": state.flop}, "read": state.read, "written": state.written, "launches": state.kernels}
        found.append(counts | {"syncs": state.syncs, "collective bytes": sent})
    _, one, two = found
    return {
        kind: {name: (before := one[kind].get(name, 0)) + (total - 1) * (n - before) for name, n in own.items()}
        for kind, own in two.items()
    }


def _megarl(config, rank):
    """Also return the cu_seqlens of a micro-batch."""
    from megarl.batches.packing import lay_out
    from megarl.learner import scatter
    from megarl.learner.learner import Learner
    from megarl.learner.mesh import Mesh

    full_size.join_alone(rank, config.learner.world_size)
    learner = Learner(config, config.recipe, read_hf_config(config.model.path), Mesh(config.learner))
    ends = []

    def update(micro_batches):
        rank_batch = scatter.scatter(learner, full_size.full_batch(config, learner, PROMPT, micro_batches))
        rank_batch.batch.old_logprobs = rank_batch.batch.ref_logprobs = rank_batch.batch.rollout_logprobs
        (share,) = learner.updates(rank_batch)
        ends[:] = [micro.cu_seqlens for micro in lay_out(share, True, learner.token_multiple, False, 1)]
        assert len(ends) == micro_batches
        return lambda: learner.update(share, 0)

    return counted(update), ends[0]


def stock_work(config, rank, ends, loss, total=MICRO_BATCHES):
    from stock_megatron import Stock

    from megarl.learner.mesh import Mesh

    full_size.join_alone(rank, config.learner.world_size)
    stock = Stock(config, mesh := Mesh(config.learner), loss)
    counts = counted(lambda micro_batches: lambda: stock.update([ends] * micro_batches), total)
    assert counts["launches"].get("cross-entropy") or not mesh.is_last_stage, "Megatron bypasses the loss's stand-in"
    return counts


def by_kernel(case, te_loss=False):
    """Return side -> kind -> name -> count, for a config's name and overrides: of one rank of each pipeline stage."""
    (name, *overrides), found = case.split(), defaultdict(lambda: defaultdict(Counter))
    with full_size.published_config(name, [*CONFIGS.get(name, []), *overrides]) as config:
        ranks, stages = config.learner.world_size, config.learner.pipeline_model_parallel_size
        for rank in range(0, ranks, ranks // stages):
            ours, ends = full_size.forked(_megarl, config, rank)
            sides = {"megarl": ours, "stock": full_size.forked(stock_work, config, rank, ends, "native")}
            if te_loss:
                is_last = rank >= ranks - ranks // stages
                sides[WITH_TE] = full_size.forked(stock_work, config, rank, ends, "te") if is_last else sides["stock"]
            for side, counts in sides.items():
                for kind, own in counts.items():
                    found[side][kind].update(own)
    return found


def totals(case, te_loss=True):
    sides = by_kernel(case, te_loss)
    return {side: {kind: own.total() for kind, own in counts.items()} for side, counts in sides.items()}


def own_layers_ratios(name):
    """Return the launches and bytes of an update with megarl's own layers, over those with Transformer Engine's."""
    sides, tokens = {}, []
    for side, backend in (("stock", []), ("megarl", ["learner.attention_backend=varlen"])):
        with full_size.published_config(name, [*backend, *tokens]) as config:
            counts, _ = full_size.forked(_megarl, config, 0)
        tokens = [f"learner.micro_batch_tokens={config.micro_batch_tokens}"]
        sides[side] = {kind: sum(own.values()) for kind, own in counts.items()}
    return {kind: ratio(sides, kind) for kind in ("launches", "bytes")}


def own_layers_sentence(ratios):
    return f"launch {ratios['launches']:.2f} times the kernels and move {ratios['bytes']:.2f} times the bytes"


def count(counts, kind):
    return counts["read"] + counts["written"] if kind == "bytes" else counts[kind]


def ratio(sides, kind, other="stock"):
    return count(sides["megarl"], kind) / count(sides[other], kind)


def table(record):
    rows = []
    for name, precision in ((name, precision) for name in CONFIGS for precision in PRECISIONS):
        sides = record[name][precision]
        cells = [
            f"{count(sides['megarl'], kind) / unit:.3g} ({ratio(sides, kind):.3f})" for kind, unit in UNITS.items()
        ]
        cells += [" / ".join(f"{sides[side]['syncs']:,}" for side in ("megarl", "stock"))]
        cells += [f"{ratio(sides, 'bytes', WITH_TE):.3f}"]
        rows.append(f"| `{name}` | {precision} | {' | '.join(cells)} |\n")
    return HEADER + "".join(rows)


def show_kernels(case):
    ours, stock = by_kernel(case).values()
    for kind in ours:
        print(f"{kind}: {sum(ours[kind].values()):.4g} against {sum(stock[kind].values()):.4g}")
        more = {name: ours[kind].get(name, 0) - stock[kind].get(name, 0) for name in ours[kind] | stock[kind]}
        for name in sorted(filter(more.get, more), key=lambda name: -abs(more[name]))[:16]:
            print(f"  {more[name]:+10.3g} {name}")


def main(names):
    if names[:1] != ["--kernels"] and set(names) - set(CONFIGS):
        sys.exit(__doc__)
    full_size.install()
    if names[:1] == ["--kernels"]:
        return [*map(show_kernels, names[1:])]
    record = json.loads(RECORD.read_text()) if RECORD.exists() else {}
    for name in names or CONFIGS:
        record[name] = {precision: totals(f"{name} model.precision={precision}") for precision in PRECISIONS}
        print(name, record[name], flush=True)
        RECORD.write_text(json.dumps(record, indent=1) + "\n")
    PAGE.write_text(re.sub(r"\| Config \| Precision .*\n(\|.*\n)*", table(record), PAGE.read_text()))


if __name__ == "__main__":
    main(sys.argv[1:])
