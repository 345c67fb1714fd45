"""Everything that may go wrong in a run, what megarl promises then, and the test that makes it happen.

python tests/fault_table.py            # run them all and print the table with results (`make test-faults`)
python tests/fault_table.py --list     # the table alone, as in docs/faults.md
"""

import subprocess
import sys
import tempfile
import xml.etree.ElementTree as ET
from collections import defaultdict
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[1]


class Fault(NamedTuple):
    what: str
    promise: str
    test: str  # file::function, of which every case runs


FAULTS = [
    Fault(
        "a rank is killed or fails",
        "the others end within seconds, and the first cause is said",
        "tests/e2e/test_ends.py::test_a_rank_that_dies_or_fails_ends_the_others_and_is_named",
    ),
    Fault(
        "a rank stands still",
        "the run ends after `run.stall_minutes`, names it, and leaves the stacks of the others",
        "tests/runtime/test_watchdog.py::test_a_rank_that_stands_still_ends_all_by_name_with_the_others_stacks",
    ),
    Fault(
        "the command that started a run is killed",
        "nothing of it is left: no rank, engine or grader",
        "tests/e2e/test_ends.py::test_nothing_outlives_the_command_that_started_it",
    ),
    Fault(
        "the terminal of a run under nohup is closed",
        "it goes on",
        "tests/e2e/test_ends.py::test_nothing_outlives_the_command_that_started_it",
    ),
    Fault(
        "a run is killed in mid-step",
        "`--resume` ends with the metrics and weights of a run left alone, on CPUs bit for bit",
        "tests/e2e/test_train.py::test_a_killed_run_resumes_to_the_uninterrupted_one",
    ),
    Fault(
        "a run is killed while it generates",
        "responses that had arrived aren't generated again",
        "tests/rollout/test_journal.py::test_finished_groups_are_there_again_and_the_rest_is_asked_for",
    ),
    Fault(
        "a run that generates ahead is killed, and an engine too",
        "no prompt is lost or learned twice",
        "tests/e2e/test_asynchronous.py::test_neither_a_killed_engine_nor_a_killed_run_costs_a_sample",
    ),
    Fault(
        "somebody, or a batch script, wants it to stop",
        "`touch RUN/STOP`: the step is finished and saved",
        "tests/e2e/test_train.py::test_without_a_learning_rate_nothing_improves_and_a_stop_file_saves_and_ends",
    ),
    Fault(
        "SIGTERM: preemption or eviction",
        "saved without waiting for a rollout or an evaluation, and the same metrics and weights in the end",
        "tests/e2e/test_train.py::test_a_run_that_gets_sigterm_saves_at_once_and_resumes_to_the_uninterrupted_one",
    ),
    Fault(
        "a rank is killed under `torchrun --max-restarts`",
        "one restart, from the last checkpoint",
        "tests/launch/test_torchrun.py::test_torchruns_restart_after_a_killed_rank_finishes_the_run",
    ),
    Fault(
        "one task of a job array reaches its time limit",
        "it alone is requeued",
        "tests/launch/test_slurm.py::test_an_array_task_at_its_time_limit_is_requeued_without_its_sibling",
    ),
    Fault(
        "Slurm's time limit",
        "saved, requeued, and the same weights in the end",
        "tests/launch/test_slurm.py::test_a_job_goes_on_across_its_time_limits_to_what_an_undisturbed_run_ends_with",
    ),
    Fault(
        "Slurm loses a node",
        "requeued, and it goes on from the last checkpoint",
        "tests/launch/test_slurm.py::test_a_job_goes_on_when_a_node_that_it_lost_is_back",
    ),
    Fault(
        "it goes on under another layout",
        "the next gradients are those of the old one within 1e-5",
        "tests/learner/test_relayout.py::test_the_next_gradients_are_those_of_the_layout_that_wrote_it",
    ),
    Fault(
        "a checkpoint isn't complete, or LATEST names none",
        "the newest complete one counts, with a word",
        "tests/models/test_find_checkpoint.py",
    ),
    Fault(
        "a run is killed while a checkpoint is written, which it doesn't wait for",
        "the checkpoint before is in force until every shard is durable",
        "tests/learner/test_checkpoint.py::"
        "test_the_learner_goes_on_while_a_checkpoint_is_written_and_until_then_the_one_before_counts",
    ),
    Fault(
        "a flipped bit, a short or missing shard",
        "seen by its hash; the checkpoint before counts, with a word",
        "tests/learner/test_checkpoint.py::test_a_checkpoint_that_is_not_as_it_was_written_is_passed_over_by_name",
    ),
    Fault(
        "the disk is full, or nearly",
        "one line that says so, and the last checkpoint is whole",
        "tests/learner/test_checkpoint.py::test_what_will_not_fit_the_disk_is_refused_before_it_is_written",
    ),
    Fault(
        "a file can't be written",
        "one line with the system's reason, and the last checkpoint is whole",
        "tests/learner/test_checkpoint.py::"
        "test_a_checkpoint_that_the_system_refuses_is_named_and_leaves_the_previous_one_in_force",
    ),
    Fault(
        "two jobs in one run folder",
        "the second is refused, and the first named; a dead one holds nothing",
        "tests/run/test_resume.py::test_one_command_at_a_time_is_in_a_folder_and_the_other_is_named",
    ),
    Fault(
        "a gradient that is no number, on any rank",
        "nothing moves on any; after `optim.max_refused_updates` in a row the run ends",
        "tests/learner/test_layouts.py::"
        "test_a_step_without_samples_or_with_a_gradient_that_is_no_number_moves_nothing_on_any_rank",
    ),
    Fault(
        "a loss, KL, gradient norm or mismatch jumps",
        "said with its usual range; `run.on_spike` can pass over the update, or end the run by its last checkpoint",
        "tests/monitoring/test_alarms.py::test_an_update_whose_gradient_jumps_moves_nothing_or_ends_the_run_on_all_ranks",
    ),
    Fault(
        "a rank is much slower than the others",
        "named with its node, once in a while",
        "tests/monitoring/test_alarms.py::test_a_slow_rank_is_named_and_equal_ones_are_not",
    ),
    Fault(
        "memory leaks",
        "said once, with how many steps the rest of it lasts",
        "tests/monitoring/test_alarms.py::test_memory_that_only_grows_is_said_once_with_how_long_it_lasts",
    ),
    Fault(
        "an engine dies, is stopped or stands still",
        "started again with verified weights; its responses are generated again from the same seeds",
        "tests/rollout/engines/test_engines.py::test_what_a_dead_engine_was_doing_is_done_again_with_the_same_random_numbers",
    ),
    Fault(
        "no engine can be started any more",
        "the run ends with each cause, instead of waiting",
        "tests/rollout/engines/test_engines.py::test_when_no_engine_can_be_started_any_more_the_run_ends_with_the_causes",
    ),
    Fault(
        "samples of weights that are too old",
        "refused, by the version of each token",
        "tests/rollout/test_source.py::test_a_single_token_by_older_weights_or_by_later_ones_is_refused",
    ),
    Fault(
        "weights arrive damaged",
        "refused by their checksum; nothing is served until an update is complete",
        "tests/rollout/engines/test_engines.py::"
        "test_a_corrupted_bucket_is_refused_and_nothing_is_served_until_a_complete_update",
    ),
    Fault(
        "weights are lost, repeated, late or old",
        "refused by name",
        "tests/rollout/engines/test_engines.py::test_a_bucket_that_is_lost_or_repeated_or_late_or_old_is_refused_by_name",
    ),
    Fault(
        "an answer hangs the grader, or eats its memory",
        "killed at its CPU budget and replaced; no other verdict is lost",
        "tests/rewards/test_pool.py",
    ),
    Fault(
        "a port is taken",
        "one line that names it",
        "tests/launch/test_torchrun.py::test_what_a_second_node_needs_is_refused_in_one_line",
    ),
    Fault(
        "a mistake in the config, the model or the data",
        "refused before anything starts, with the key, file or row and the fix",
        "tests/test_cli.py::test_a_mistake_is_refused_before_anything_is_written",
    ),
]


def table(results: dict[str, str] | None = None) -> str:
    lines = [f"| fault | promise | test |{' result |' * bool(results)}", f"|---|---|---|{'---|' * bool(results)}"]
    for fault in FAULTS:
        file, _, name = fault.test.partition("::")
        cell = f"[{name or Path(file).name}](../{file})"
        lines.append(f"| {fault.what} | {fault.promise} | {cell} |" + (f" {results[fault.test]} |" if results else ""))
    return "\n".join(lines)


def run() -> int:
    with tempfile.TemporaryDirectory() as scratch:
        report = Path(scratch) / "report.xml"
        tests = [fault.test for fault in FAULTS]
        command = [sys.executable, "-m", "pytest", "-q", "-n2", "--dist=loadfile", f"--junitxml={report}", *tests]
        status = subprocess.run(command, cwd=ROOT).returncode
        found: dict[str, list[tuple[str, float]]] = defaultdict(list)
        for case in ET.parse(report).iter("testcase"):
            outcome = next((child.tag for child in case if child.tag in ("failure", "error", "skipped")), "passed")
            file = case.get("classname", "").replace(".", "/") + ".py"
            name = case.get("name", "").partition("[")[0]
            for key in (file, f"{file}::{name}"):
                found[key].append((outcome, float(case.get("time", 0))))
    results = {}
    for test in tests:
        outcomes = {outcome for outcome, _ in found[test]} or {"not run"}
        results[test] = f"{', '.join(sorted(outcomes))}, {sum(seconds for _, seconds in found[test]):.0f} s"
    print(table(results))
    return status


if __name__ == "__main__":
    if "--list" in sys.argv:
        print(table())
    else:
        sys.exit(run())
