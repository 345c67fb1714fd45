"""The policy for I/O errors, in a process of its own, since it wraps the standard library."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.processes
PROGRAM = """
import errno, os, pickle, sys
from pathlib import Path
from megarl.runtime.storage import guarded_folders, io_errors

failures = int(sys.argv[1])

def failing(function, acts):
    def call(path, *more, **options):
        global failures
        if (failures := failures - 1) < 0:
            return function(path, *more, **options)
        if acts:
            function(path, *more, **options)
        raise OSError(errno.EIO, os.strerror(errno.EIO), str(path))
    return call

for name in ("run", "other"):
    os.mkdir(name)
    Path(name, "file").touch()
guarded_folders.guard(Path("run"))
os.lstat, os.scandir, os.rename = failing(os.lstat, False), failing(os.scandir, False), failing(os.rename, True)
io_errors.RETRY_SECONDS = 0.3
guarded_folders.install()
try:
    print(eval(sys.argv[2]))
except io_errors.StorageError:
    print("gave up")
"""


@pytest.mark.parametrize(
    ("failures", "expression", "printed"),
    [
        (2, "os.path.lexists('run/file')", "True"),
        (1, "[names for _, _, names in os.walk('run')]", "[['file']]"),
        (1, "os.rename('run/file', 'run/new'), os.listdir('run')", "(None, ['new'])"),
        (99, "os.path.lexists('run/file')", "gave up"),
        (0, "all(pickle.loads(pickle.dumps(f)) is f for f in (open, os.stat, Path.read_text))", "True"),
        (1, "os.path.lexists('other/file')", "False"),
    ],
)
def test_an_error_in_the_run_folder_is_retried_and_never_taken_for_absence(tmp_path, failures, expression, printed):
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM, str(failures), expression], cwd=tmp_path, capture_output=True, text=True
    )
    assert done.stdout.strip() == printed, done.stderr
