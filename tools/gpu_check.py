"""Check everything that depends on GPUs, on one GPU, a node or a whole job, in one command.

    python tools/gpu_check.py                                           all GPUs of this node
    NNODES=2 NODE_RANK=0 MASTER_ADDR=host0 python tools/gpu_check.py    and the same on node 1; --out must be shared

Each part runs in its own processes with its own deadline; a part that fails or hangs doesn't stop the next. Parts that
time nothing run side by side. Writes a table, and `gpu_check.json` with devices, versions, numbers, limits and errors:
the file for a bug report. docs/gpu_check.md describes the parts.
"""

import argparse
import importlib
import os
import signal
import sys
import threading
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT))  # where megarl isn't installed

from gpu import record  # noqa: E402
from gpu.job import Job, file_of, supervise  # noqa: E402
from gpu.parts import PARTS, Part, most_jobs, run_side_by_side, selected  # noqa: E402
from gpu.report import Report  # noqa: E402
from gpu.tables import parts_table  # noqa: E402

from megarl.models.storage.find_model import model_folder  # noqa: E402
from megarl.runtime.cgroups import cores  # noqa: E402
from megarl.runtime.distributed.rank import LAUNCHER_VARIABLES  # noqa: E402
from megarl.types import UserError  # noqa: E402

VARIABLES = ("NCCL_", "TORCH_NCCL_", "NVTE_", "CUDA_", "PYTORCH_")  # prefixes of those that are recorded
USUAL_MINUTES = 10  # of all parts on an H200; a part's own limit grows with --minutes beyond that
SHARED_GPU = 0.9  # of its memory, for the parts that run side by side
interrupted = threading.Event()


def main() -> int:
    options = arguments()
    if options.part:
        return run_part(options)
    for number in (signal.SIGINT, signal.SIGTERM):  # every thread then ends its part's processes
        signal.signal(number, lambda *_: interrupted.set())
    try:
        status = check(options)
    except UserError as error:
        print(error, file=sys.stderr)
        return 2
    return 130 if interrupted.is_set() else status


def check(options: argparse.Namespace) -> int:
    gpus = [] if options.dry_run else record.visible_gpus()
    if not gpus and not options.dry_run:
        raise UserError("no GPU here (`megarl doctor` says why): --dry-run runs the same code at toy size on the CPU")
    options.ranks = options.ranks or len(gpus) or 2
    if gpus and options.ranks > len(gpus):
        raise UserError(f"--ranks {options.ranks} is more than this node's {len(gpus)} GPUs; use at most that")
    job = Job()
    try:
        options.files.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise UserError(f"--out {options.out} can't be created ({error.strerror})") from None
    job.check_alike(options.out, options.ranks, [part.name for part in options.only])
    if job.node:
        return exit_status([run(part, 0.0, job, options) for part in options.only if part.place == "every node"])
    if options.pretrained:
        options.pretrained = str(Path(model_folder(options.pretrained)).resolve())
    for stale in options.files.glob("reference*.pt"):
        stale.unlink()
    results = record.Record(options.out / record.NAME, record.machine(gpus, job.nodes), options.toy)
    run_parts(job, options, results, gpu_gib=SHARED_GPU * gpus[0].mib / 1024 if gpus else float("inf"))
    document = results.read()
    text = table(document)
    print(f"\n{text}\n\nFor a bug report: {results.file}")
    (options.out / "gpu_check.md").write_text(text + "\n")
    return exit_status(document.get("parts", {}).values())


def run_parts(job: Job, options: argparse.Namespace, results: record.Record, gpu_gib: float) -> None:
    """On node 0: run the parts of all nodes, then those that share the GPU, and then those that need it alone."""
    deadline = time.monotonic() + 60 * options.minutes
    variables = {name: value for name, value in sorted(os.environ.items()) if name.startswith(VARIABLES)}

    def run_and_record(part: Part) -> None:
        if not interrupted.is_set():
            own_limit = part.seconds * max(options.minutes / USUAL_MINUTES, 2)
            limit = max(min(own_limit, deadline - time.monotonic()), 1.0)
            results.add(
                "parts", part.name, run(part, limit, job, options) | {"ranks": options.ranks, "variables": variables}
            )

    is_one_rank = job.nodes * options.ranks == 1
    shared = [part for part in options.only if part.place == "shared" or (is_one_rank and part.is_light_alone)]
    options.is_crowded = False
    for part in options.only:
        if part.place == "every node" and part not in shared:
            run_and_record(part)
    options.is_crowded = len(shared) > 1 and options.jobs > 1
    run_side_by_side(shared, run_and_record, options.jobs, gpu_gib)
    options.is_crowded = False
    for part in options.only:
        if part.place == "alone":
            run_and_record(part)


def exit_status(parts: Iterable[dict[str, Any]]) -> int:
    return 0 if all(part["status"] in ("passed", "skipped") for part in parts) else 1


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", default=",".join(PARTS), help="parts, with commas between (default: %(default)s)")
    parser.add_argument("--pretrained", metavar="MODEL", help="SmolLM2-135M-Instruct's folder or id: jobs then learn")
    parser.add_argument("--jobs", type=int, default=most_jobs(), help="that run side by side (default: %(default)d)")
    parser.add_argument(
        "--minutes", type=float, default=34.0, help="limit for all parts together (default: %(default)g)"
    )
    parser.add_argument("--ranks", type=int, help="ranks on each node (default: its GPUs; 2 in a dry run)")
    parser.add_argument("--toy", action="store_true", help="tiny models and no timings")
    parser.add_argument("--dry-run", action="store_true", help="the same code at toy size on a CPU, ranks over gloo")
    parser.add_argument("--out", type=Path, default=record.DEFAULT_FOLDER, help="folder of results and logs")
    parser.add_argument("--part", help=argparse.SUPPRESS)  # runs one part here; this program passes it
    parser.add_argument("--seconds", type=float, help=argparse.SUPPRESS)
    parser.add_argument("--crowded", dest="is_crowded", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    try:
        options.only = selected(options.only.split(","))
    except KeyError as unknown:
        parser.error(f"--only: {unknown.args[0]} is not a part; use jobs, {', '.join(PARTS)}")
    for name in ("ranks", "jobs"):
        if (count := getattr(options, name)) is not None and count < 1:
            parser.error(f"--{name} {count}: use 1 or more")
    options.toy, options.out = options.toy or options.dry_run, options.out.resolve()
    options.files = options.out / "gpu_check_files"  # which parts overwrite and delete: --out may hold others
    return options


def run_part(options: argparse.Namespace) -> int:
    """Run one part, or one rank of it, in this process."""
    os.chdir(ROOT)
    os.environ["GPU_CHECK_FILES"] = str(options.files)
    file = file_of(options.files, options.part, int(os.environ.get("RANK", 0)), ".jsonl")
    report = Report(file, options.files, options.dry_run, options.seconds, options.toy, options.ranks)
    report.pretrained, report.is_crowded = options.pretrained, options.is_crowded
    module, *argument = options.part.split(":")
    importlib.import_module(f"gpu.{module}").run(report, *argument)
    distributed = sys.modules.get("torch.distributed")
    if distributed and distributed.is_initialized():
        distributed.destroy_process_group()
    return 0


def run(part: Part, limit: float, job: Job, options: argparse.Namespace) -> dict[str, Any]:
    """Run a part until it ends or node 0's `limit` is up, printing its results as they come; return its outcome."""
    name, everywhere, places = part.name, part.place == "every node", [{}]
    if everywhere:
        limit = job.gather(f"{name}/limit", limit)[0]
        places = job.rank_variables(name, options.ranks)[: 1 if name == "doctor" else None]
    print(f"{name}: at most {limit:.0f} s", flush=True)
    command = [sys.executable, __file__, "--part", name, "--out", str(options.out), "--seconds", f"{limit:.0f}"]
    command += ["--ranks", str(options.ranks), *["--dry-run"] * options.dry_run, *["--toy"] * options.toy]
    if options.pretrained:
        command += ["--pretrained", options.pretrained]
    if options.is_crowded:
        command.append("--crowded")
    processes = options.jobs if options.is_crowded else len(places)
    threads = {"OMP_NUM_THREADS": str(max(cores() // processes, 1))} if processes > 1 else {}
    environments = [threads | environment(options.dry_run) | place for place in places]
    began = time.monotonic()

    def show(result: dict[str, Any]) -> None:
        print(f"  {name}: {shown_as(result)}" if options.is_crowded else f"  {shown_as(result)}", flush=True)

    own = supervise(job if everywhere else None, name, command, environments, options.files, limit, show, interrupted)
    outcomes = job.gather(f"{name}/outcome", own, limit) if everywhere else [own]
    found = [result for outcome in outcomes for result in outcome["results"]]
    faults = [outcome for outcome in outcomes if "fault" in outcome]
    if faults:
        status = faults[0]["fault"]
    elif any(result["holds"] is False for result in found):
        status = "failed"
    else:
        status = "skipped" if found and all("skipped" in result for result in found) else "passed"
    print(f"{name}: {status}", flush=True)
    outcome = {"status": status, "seconds": round(time.monotonic() - began, 1), "limit_s": round(limit)}
    if status not in ("passed", "skipped"):
        outcome["logs"] = [one["log"] for one in faults or outcomes[:1]]
    return outcome | {"results": found}


def shown_as(result: dict[str, Any]) -> str:
    if "skipped" in result:
        return f"{result['name']}: skipped, {result['skipped']}"
    value = result["value"]
    text = f"{result['name']}: {value:.4g}" if isinstance(value, int | float) else f"{result['name']}: {value}"
    text += f" {result['unit']}" if result["unit"] else ""
    if result["limit"] is not None:
        text += f" (at most {result['limit']:.3g})"
    text += f" in {result['where']}" if "where" in result else ""
    text += f" on rank {result['rank']}" if "rank" in result else ""
    text += "  WARNING" if "warning" in result else ""
    return text + ("" if result["holds"] is not False else "  MISSED")


def table(document: dict[str, Any]) -> str:
    parts = document.get("parts", {})
    software = next(reversed(parts.values()), {"commit": "", "versions": {}})
    facts = document["machine"] | {"commit": software["commit"]} | software["versions"]
    head = ", ".join(f"{key} {value}" for key, value in facts.items())
    if document["machine"]["device"] == "CPU":
        head = f"A dry run on a CPU: this says nothing about a GPU.\n\n{head}"
    elif document["toy"]:
        head = f"Toy sizes: this says nothing about speed or memory.\n\n{head}"
    lines = ["# GPU check", "", head, "", parts_table(document)]
    for name, part in parts.items():
        lines += ["", f"**{name}**", "", *(f"- {shown_as(result)}" for result in part["results"])]
    return "\n".join(lines)


def environment(dry_run: bool) -> dict[str, str]:
    paths = os.pathsep.join(filter(None, (str(ROOT), str(ROOT / "tools"), os.environ.get("PYTHONPATH"))))
    changes = {"PYTHONPATH": paths, "PYTHONUNBUFFERED": "1", "HF_HUB_OFFLINE": "1", "CUDA_DEVICE_MAX_CONNECTIONS": "1"}
    own = {name: value for name, value in os.environ.items() if not name.startswith(LAUNCHER_VARIABLES)}
    return {**own, **changes, **({"CUDA_VISIBLE_DEVICES": ""} if dry_run else {})}


if __name__ == "__main__":
    sys.exit(main())
