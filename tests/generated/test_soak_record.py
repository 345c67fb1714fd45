"""A soak resumes from its record, and counts clean cases only on one package."""

import itertools
import json

from generated import soak_record


def records_of(*cases):
    return [{"seed": seed, "package": package, "failure": failure} for seed, package, failure in cases]


def test_a_resume_runs_the_cases_that_a_kill_has_left_without_a_whole_line(tmp_path):
    records, file = records_of((70, "a", None), (72, "a", "a fault")), tmp_path / "soak.jsonl"
    whole_lines = "".join(json.dumps(record) + "\n" for record in records)
    file.write_text(whole_lines + '{"seed": 7')
    assert soak_record.read(file) == records and file.read_text() == whole_lines
    assert [*itertools.islice(soak_record.open_seeds(records, 5), 2)] == [71, 73]
    assert next(soak_record.open_seeds(soak_record.read(tmp_path / "new.jsonl"), 5)) == 5


def test_a_failure_or_a_change_of_the_package_restarts_the_count():
    records = records_of((0, "a", None), (1, "a", None), (2, "a", "a fault"), (3, "a", None), (4, "b", None))
    assert [soak_record.clean_cases(records[:count], "a") for count in range(6)] == [0, 1, 2, 0, 1, 0]
    assert soak_record.clean_cases(records, "b") == 1


def test_a_fault_of_the_tests_neither_counts_nor_restarts_the_count():
    records = records_of((0, "a", "a fault"), (1, "a", None), (2, "a", "a fault"), (3, "a", None))
    for record in records[::2]:
        record["fault_of_tests"] = "the reason"
    assert [soak_record.clean_cases(records[:count], "a") for count in range(5)] == [0, 0, 1, 1, 2]
