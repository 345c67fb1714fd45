"""The emulated GPU fails what is a race or an error on a real one, names both sides, and passes the correct form."""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.processes
AT = r"at __main__:\d+"
MISUSES = {  # the functions of cuda_checks.py, and their errors
    "read_of_another_streams_result": f"race: sum {AT} reads memory that fill_ {AT} may still write",
    "write_under_another_streams_read": f"race: zero_ {AT} writes memory that exp {AT} may still read",
    "event_recorded_too_early": f"race: exp {AT} reads memory that mul_ {AT} may still write",
    "interleaved_columns": f"race: exp {AT} reads memory that zero_ {AT} may still write",
    "memory_freed_under_another_stream": f"race: fill_ {AT} writes memory that exp {AT} .freed without record_stream",
    "read_of_an_unfinished_download": f"race: the host {AT} uses pinned memory that copy_ {AT} may still write",
    "write_under_an_unfinished_upload": f"race: the host {AT} uses pinned memory that copy_ {AT} may still read",
    "synchronize_of_another_device": f"race: the host {AT} uses pinned memory that copy_ {AT} may still write",
    "read_of_an_unfinished_collective": f"race: sum {AT} reads memory that nccl allreduce {AT} may still write",
    "handover_of_an_unfinished_buffer": rf"race: __main__:\d+ tells another process .* mul_ {AT} may still",
    "tensors_of_two_devices": "expected all tensors on cuda:0, found .* on cuda:1",
    "device_that_is_not_visible": "invalid device ordinal 1",
    "thread_without_set_device": "runs on cuda:0, but this process has cuda:1",
    "sync_in_a_graph": "not permitted when the stream is capturing",
    "tensor_replaced_after_capture": "the graph reads the old memory",
}


@pytest.fixture(scope="module")
def errors(emulated):
    command = [sys.executable, Path(__file__).with_name("cuda_checks.py"), *MISUSES]
    done = subprocess.run(command, env=emulated | {"EMULATED_GPUS": "2"}, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stderr[-3000:]
    return json.loads(done.stdout)


@pytest.mark.parametrize("misuse", MISUSES)
def test_a_misuse_fails_and_its_correction_passes(errors, misuse):
    wrong, right = errors[misuse]
    assert re.search(MISUSES[misuse], wrong or "nothing failed") and right is None, (wrong, right)
