"""The record of a soak: a line of JSON for each finished case, with its seed and a digest of the package.

If a failure turns out to be a fault of the tests, fix it, and add "fault_of_tests" with the reason to its line.
"""

import itertools
import json


def read(file):
    """A line that a kill has cut off is dropped, so its case runs again."""
    text = file.read_text() if file.exists() else ""
    whole_lines = text[: text.rfind("\n") + 1]
    if whole_lines != text:
        file.write_text(whole_lines)
    return [json.loads(line) for line in whole_lines.splitlines()]


def open_seeds(records, first_seed):
    """Yield the seeds that have no record, from the soak's first one on."""
    finished = {record["seed"] for record in records}
    return (seed for seed in itertools.count(min(finished, default=first_seed)) if seed not in finished)


def clean_sequences(records):
    """Return (package, passed cases in a row) for each sequence. A failure or another package begins a new one."""
    sequences = []
    for record in records:
        if record.get("fault_of_tests"):  # it says nothing about the package
            continue
        if record["failure"] or not sequences or sequences[-1][0] != record["package"]:
            sequences.append([record["package"], 0])
        sequences[-1][1] += not record["failure"]
    return sequences


def clean_cases(records, package):
    """Return how many of the latest cases have passed in a row on this package."""
    latest_package, count = [(package, 0), *clean_sequences(records)][-1]
    return count if latest_package == package else 0


def summary(records, package):
    keys = ("failure", "fault_of_tests", "unchecked")
    failed, faults_of_tests, unchecked = (sum(bool(record.get(key)) for record in records) for key in keys)
    longest = max((count for _, count in clean_sequences(records)), default=0)
    hours = sum(record["seconds"] for record in records) / 3600
    return (
        f"the record has {len(records)} cases of {hours:.1f} job-hours: {failed} failed, {faults_of_tests} of them by "
        f"a fault of the tests, and {unchecked} are partly unchecked; "
        f"{longest} passed in a row at most, and {clean_cases(records, package)} on this package"
    )
