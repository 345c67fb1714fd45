"""Everything that may go wrong in a run, what megarl promises then, and the test that makes it happen.

python tests/fault_table.py            # run them all and print the table with results (`make test-faults`)
python tests/fault_table.py --list     # the table alone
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


GROUPS = {
    "Crashes and stops": [
        Fault(
            "a rank dies",
            "the others exit within seconds, and the first cause is reported",
            "tests/e2e/test_ends.py::test_a_rank_that_dies_or_fails_ends_the_others_and_is_named",
        ),
        Fault(
            "a rank hangs",
            "the run ends after `run.stall_minutes`, with stack traces",
            "tests/runtime/test_watchdog.py::test_a_rank_that_stands_still_ends_all_by_name_with_the_others_stacks",
        ),
        Fault(
            "the launcher is killed",
            "no rank, engine or grader survives",
            "tests/e2e/test_ends.py::test_nothing_outlives_the_command_that_started_it",
        ),
        Fault(
            "a stop signal, or an error outside the learner",
            "the completed steps are saved, and the log ends with the cause",
            "tests/e2e/test_endings.py::"
            "test_an_ending_saves_and_logs_its_cause_and_a_resume_gives_the_undisturbed_weights",
        ),
        Fault(
            "the terminal closes under nohup",
            "the run continues",
            "tests/e2e/test_ends.py::test_nothing_outlives_the_command_that_started_it",
        ),
        Fault(
            "a run is killed mid-step",
            "resuming matches an uninterrupted run, bit for bit on CPUs",
            "tests/e2e/test_train.py::test_a_killed_run_resumes_to_the_uninterrupted_one",
        ),
        Fault(
            "a run is killed during rollout",
            "finished groups are reused, unless that would cost bitwise equality",
            "tests/rollout/test_journal.py::test_finished_groups_are_there_again_and_the_rest_is_asked_for",
        ),
        Fault(
            "an asynchronous run and an engine are killed",
            "no prompt is lost or repeated",
            "tests/e2e/test_asynchronous.py::test_neither_a_killed_engine_nor_a_killed_run_costs_a_sample",
        ),
        Fault(
            "`RUN/STOP` appears",
            "the step is finished and saved",
            "tests/e2e/test_train.py::test_without_a_learning_rate_nothing_improves_and_a_stop_file_saves_and_ends",
        ),
        Fault(
            "SIGTERM",
            "the run saves without waiting for rollout or evaluation",
            "tests/e2e/test_train.py::test_a_run_that_gets_sigterm_saves_at_once_and_resumes_to_the_uninterrupted_one",
        ),
        Fault(
            "a rank dies under `torchrun --max-restarts`",
            "restart from the last checkpoint",
            "tests/launch/test_torchrun.py::test_torchruns_restart_after_a_killed_rank_finishes_the_run",
        ),
        Fault(
            "a rank crashes or hangs under the launch scripts",
            "[restart](cluster.md#restarts) from the last checkpoint, within the job",
            "tests/launch/test_slurm.py::test_a_crash_restarts_within_the_job",
        ),
        Fault(
            "resuming under another layout",
            "gradients match within 1e-5",
            "tests/learner/test_relayout.py::test_the_next_gradients_are_those_of_the_layout_that_wrote_it",
        ),
        Fault(
            "a port is taken",
            "an error names it",
            "tests/launch/test_torchrun.py::test_what_a_second_node_needs_is_refused_in_one_line",
        ),
        Fault(
            "an invalid config, model or data set",
            "refused at startup, with the fix",
            "tests/test_cli.py::test_a_mistake_is_refused_before_anything_is_written",
        ),
    ],
    "Nodes and Slurm": [
        Fault(
            "a node drops off the network",
            "the run survives a 30 s outage; after 65 s, a spare replaces the node",
            "tests/launch/test_restarts.py::test_a_short_outage_restarts_nothing_and_a_spare_replaces_a_lost_node",
        ),
        Fault(
            "a link flaps",
            "the run continues, unless one outage lasts 65 s",
            "tests/launch/test_restarts.py::test_a_link_that_flaps_is_not_a_lost_node",
        ),
        Fault(
            "a node fails its health check",
            "a spare replaces it",
            "tests/launch/test_restarts.py::test_a_spare_replaces_a_node_that_fails_its_health_check",
        ),
        Fault(
            "a node causes two failures in a row",
            "a spare replaces it",
            "tests/launch/test_restarts.py::test_a_spare_replaces_a_node_that_keeps_failing",
        ),
        Fault(
            "a node lacks an allocated GPU",
            "a spare replaces it",
            "tests/launch/test_restarts.py::"
            "test_a_node_with_fewer_gpus_than_it_was_given_is_replaced_at_the_first_launch",
        ),
        Fault(
            "a faulty node has no spare",
            "Slurm requeues the job without it",
            "tests/launch/test_slurm.py::test_a_job_is_requeued_without_its_faulty_node",
        ),
        Fault(
            "the first node dies or freezes",
            "the other nodes end their ranks",
            "tests/launch/test_restarts.py::test_no_rank_outlives_a_first_node_that_dies_or_freezes",
        ),
        Fault(
            "Slurm loses the first node, or another without a spare",
            "requeue from the last checkpoint",
            "tests/launch/test_slurm.py::test_a_job_goes_on_when_a_node_that_it_lost_is_back",
        ),
        Fault(
            "Slurm's time limit",
            "checkpoint and requeue",
            "tests/launch/test_slurm.py::"
            "test_a_job_goes_on_across_its_time_limits_to_what_an_undisturbed_run_ends_with",
        ),
        Fault(
            "an array task times out",
            "only that task is requeued",
            "tests/launch/test_slurm.py::test_an_array_task_at_its_time_limit_is_requeued_without_its_sibling",
        ),
        Fault(
            "Slurm's controller is unreachable",
            "the requeue is retried",
            "tests/launch/test_slurm.py::test_a_requeue_waits_for_a_controller_that_is_away",
        ),
        Fault(
            "a container lacks the run folder",
            "the task stops before training",
            "tests/launch/test_sbatch.py::test_a_task_that_cannot_see_the_run_folder_starts_nothing",
        ),
    ],
    "Object storage": [
        Fault(
            "the machine is lost, also during an upload",
            "the run continues from its mirror, and ends with the same weights",
            "tests/e2e/test_mirrored_runs.py::test_a_run_that_loses_its_machine_ten_times_ends_with_an_undisturbed_runs_weights",
        ),
        Fault(
            "the bucket is unreachable",
            "an alarm; training continues, and succeeds only when the export has arrived",
            "tests/e2e/test_mirrored_runs.py::test_training_continues_through_an_outage_and_ends_only_when_the_export_has_arrived",
        ),
        Fault(
            "an object in the bucket is damaged",
            "the run continues from the checkpoint before",
            "tests/run/test_mirror.py::test_a_damaged_checkpoint_is_skipped_and_replaced",
        ),
        Fault(
            "an upload is cut off",
            "the run continues from its mirror, with all metrics and its best checkpoint",
            "tests/run/test_mirror.py::test_after_any_upload_that_is_cut_off_the_run_ends_as_an_undisturbed_one",
        ),
    ],
    "Checkpoints and file systems": [
        Fault(
            "an incomplete checkpoint, or a bad LATEST",
            "the latest complete one is used, with a warning",
            "tests/models/test_find_checkpoint.py",
        ),
        Fault(
            "a run is killed while saving",
            "the previous checkpoint stays valid",
            "tests/learner/test_checkpoint.py::"
            "test_the_learner_goes_on_while_a_checkpoint_is_written_and_until_then_the_one_before_counts",
        ),
        Fault(
            "a corrupt or missing shard",
            "its hash check fails, and the previous checkpoint is used",
            "tests/learner/test_checkpoint.py::test_a_checkpoint_that_is_not_as_it_was_written_is_passed_over_by_name",
        ),
        Fault(
            "a slow disk",
            "training continues during a write, and the watchdog counts any rank's written bytes as progress",
            "tests/e2e/test_slow_disk.py",
        ),
        Fault(
            "a full disk",
            "the run ends with its last checkpoint intact",
            "tests/learner/test_checkpoint.py::test_what_will_not_fit_the_disk_is_refused_before_it_is_written",
        ),
        Fault(
            "a write fails",
            "the run ends with the cause, and its last checkpoint intact",
            "tests/learner/test_checkpoint.py::"
            "test_a_checkpoint_that_the_system_refuses_is_named_and_leaves_the_previous_one_in_force",
        ),
        Fault(
            "an I/O error in the run folder",
            "[retries](#storage-errors), then a restart",
            "tests/e2e/test_storage_faults.py",
        ),
        Fault(
            "an export's write, flush or close fails",
            "it is written again or fails loudly, and the earlier export stays",
            "tests/runtime/test_publishing.py::test_no_failed_write_fsync_or_close_of_the_c_library_publishes_a_damaged_file",
        ),
        Fault(
            "the log can't be written, or an old checkpoint can't be read",
            "the run continues",
            "tests/run/test_recovery.py::test_a_run_of_the_python_api_and_its_resume_finish",
        ),
        Fault(
            "the file system hangs",
            "the watchdog still ends the run, and prints its stack traces",
            "tests/runtime/test_watchdog.py::test_a_hung_file_system_does_not_keep_the_watchdog_from_ending_the_run",
        ),
        Fault(
            "the file system can't rename folders",
            "refused at startup",
            "tests/runtime/test_lease.py::test_a_file_system_that_cannot_rename_folders_is_refused",
        ),
        Fault(
            "NFS caches a file as missing",
            "the run starts and resumes",
            "tests/e2e/test_shared_folders.py::test_a_run_starts_and_resumes_despite_cached_missing_names",
        ),
        Fault(
            "two jobs in one run folder",
            "the second is refused",
            "tests/run/test_resume.py::test_one_command_at_a_time_is_in_a_folder_and_the_other_is_named",
        ),
        Fault(
            "flock is node-local",
            "`status` sees the run, and a second job is refused",
            "tests/e2e/test_shared_folders.py::test_node_local_locks_hide_no_run_and_admit_no_second_job",
        ),
        Fault(
            "a superseded job wakes up",
            "it ends, and changes no checkpoint or record",
            "tests/e2e/test_shared_folders.py::test_a_superseded_job_that_wakes_up_changes_nothing",
        ),
    ],
    "Training": [
        Fault(
            "a NaN or Inf gradient",
            "all ranks skip the update, up to `optim.max_refused_updates` in a row",
            "tests/learner/test_layouts.py::"
            "test_a_step_without_samples_or_with_a_gradient_that_is_no_number_moves_nothing_on_any_rank",
        ),
        Fault(
            "a loss, KL, gradient or mismatch spike",
            "an alarm; `run.on_spike` can skip the update or stop",
            "tests/monitoring/test_alarms.py::"
            "test_an_update_whose_gradient_jumps_moves_nothing_or_ends_the_run_on_all_ranks",
        ),
        Fault(
            "one sample causes a spike",
            "`megarl replay` names it, and the run resumes without its prompt",
            "tests/replay/test_faults_of_runs.py::"
            "test_an_extreme_advantage_is_named_and_the_run_resumes_without_its_prompt",
        ),
        Fault(
            "a straggler rank",
            "an alarm names its node",
            "tests/monitoring/test_alarms.py::test_a_slow_rank_is_named_and_equal_ones_are_not",
        ),
        Fault(
            "a memory leak",
            "an alarm estimates the steps left",
            "tests/monitoring/test_alarms.py::test_memory_that_only_grows_is_said_once_with_how_long_it_lasts",
        ),
        Fault(
            "samples exceed the staleness limit",
            "they are refused",
            "tests/rollout/test_source.py::test_a_single_token_by_older_weights_or_by_later_ones_is_refused",
        ),
    ],
    "Engines and weight sync": [
        Fault(
            "an engine dies or hangs",
            "it restarts with verified weights, and redoes its work",
            "tests/rollout/engines/test_engines.py::"
            "test_what_a_dead_engine_was_doing_is_done_again_with_the_same_random_numbers",
        ),
        Fault(
            "an engine's steps yield no tokens",
            "it restarts after `rollout.stall_seconds`",
            "tests/rollout/engines/test_scheduling.py::"
            "test_an_engine_whose_steps_yield_no_token_is_killed_though_it_reports",
        ),
        Fault(
            "part of a multi-node engine dies",
            "it restarts on all its nodes",
            "tests/rollout/engines/test_multi_node.py::test_it_is_restarted_on_both_nodes_when_the_follower_dies",
        ),
        Fault(
            "Ray loses a node",
            "its engines restart on another",
            "tests/rollout/engines/test_ray.py::test_a_lost_node_is_replaced_by_one_that_joins_and_sigterm_stays_ours",
        ),
        Fault(
            "no engine can restart",
            "the run ends with the causes",
            "tests/rollout/engines/test_engines.py::"
            "test_when_no_engine_can_be_started_any_more_the_run_ends_with_the_causes",
        ),
        Fault(
            "a bit flips, or slices are dropped or swapped, in a weight sync",
            "checksums name the tensor; nothing is served until a sync succeeds",
            "tests/rollout/engines/test_engines.py::"
            "test_a_fault_in_transit_is_named_and_nothing_is_served_until_a_complete_sync",
        ),
        Fault(
            "an engine dies or hangs during a weight sync",
            "the other engines get their weights, and it restarts",
            "tests/rollout/engines/test_remote.py::"
            "test_an_engine_that_fails_during_a_sync_serves_nothing_and_the_other_gets_its_weights",
        ),
        Fault(
            "a rank dies during a weight sync",
            "the run ends and names it, without sampling",
            "tests/e2e/test_ends.py::test_a_rank_that_dies_during_a_weight_sync_ends_the_run_before_any_sample",
        ),
        Fault(
            "an engine's weights change after a sync",
            "`rollout.verify_every` names the tensor",
            "tests/rollout/weight_sync/test_verify.py::"
            "test_a_bit_that_flips_during_the_rollout_is_found_before_anything_is_learned",
        ),
        Fault(
            "an engine's log-probs differ from the learner's",
            "it is named and restarted, and its samples are discarded",
            "tests/replay/test_faults_of_runs.py::"
            "test_a_wrong_engine_is_restarted_and_nothing_is_learned_from_its_samples",
        ),
        Fault(
            "engines keep disagreeing with the learner",
            "the run ends, and a resume never learns from their samples",
            "tests/replay/test_faults_of_runs.py::"
            "test_engines_that_stay_wrong_stop_the_run_and_a_resume_never_learns_from_them",
        ),
    ],
    "Graders and services": [
        Fault(
            "a grader hangs or runs out of memory",
            "it is replaced, and no other verdict is lost",
            "tests/rewards/test_pool.py",
        ),
        Fault(
            "a judge, teacher or MCP server is slow, rate-limited or down",
            "the run waits; samples and rewards stay the same",
            "tests/services/test_outages.py::test_faults_of_all_services_change_no_sample_or_reward",
        ),
        Fault(
            "a service stays down",
            "the run saves and stops, and a resume repeats the step",
            "tests/services/test_outages.py::test_a_run_stops_for_a_judge_that_stays_down_and_its_resume_waits_for_it",
        ),
        Fault(
            "W&B is unreachable, dies or hangs",
            "an alarm; the steps can be synced later",
            "tests/monitoring/test_trackers.py::"
            "test_a_run_outlasts_wandb_and_the_command_of_its_alarm_uploads_all_steps",
        ),
    ],
}
FAULTS = [fault for faults in GROUPS.values() for fault in faults]


def table(results: dict[str, str] | None = None) -> str:
    """Return a heading and a table for each group of faults."""
    return "\n\n".join(f"## {title}\n\n{group_table(faults, results)}" for title, faults in GROUPS.items())


def group_table(faults: list[Fault], results: dict[str, str] | None) -> str:
    rows = [["Fault", "Behaviour", *(["Test", "Result"] if results else [])]]
    rows += [[fault.what, fault.promise, *([fault.test, results[fault.test]] if results else [])] for fault in faults]
    header, *lines = (f"| {' | '.join(row)} |" for row in rows)
    return "\n".join([header, "|---" * len(rows[0]) + "|", *lines])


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
