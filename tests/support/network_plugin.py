"""A pytest plugin: a test fails if one of its Python processes tried to contact another machine (network_guard.py)."""

import os
import sys
import sysconfig
import tempfile
from pathlib import Path

import network_guard
import pytest
from network_guard import ATTEMPTS, DOWNLOADS, GUARD

NO_TELEMETRY = {
    "HF_HUB_DISABLE_TELEMETRY": "1",
    "VLLM_NO_USAGE_STATS": "1",
    "WANDB_ERROR_REPORTING": "false",
    "MLFLOW_DISABLE_TELEMETRY": "true",
    "MLFLOW_MODEL_CATALOG_URI": "",
    "RAY_USAGE_STATS_ENABLED": "0",
    "RAY_USAGE_STATS_REPORT_URL": "off",
}
RAY_ON_LOOPBACK = {"RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0"}  # `ray start --address` needs 1


def pytest_configure(config):
    for folder in (sysconfig.get_path("purelib"), *Path(sys.prefix).glob("*/lib/*/site-packages")):
        network_guard.install(Path(folder))
    if GUARD not in os.environ:  # else this process has run the .pth file
        network_guard.watch()
    descriptor, attempts = tempfile.mkstemp(prefix="attempts")
    config.attempts = os.fdopen(descriptor, "rb", buffering=0)
    os.environ.update(NO_TELEMETRY | RAY_ON_LOOPBACK | network_guard.variables(attempts))
    config.add_cleanup(lambda: (config.attempts.close(), os.unlink(attempts), os.environ.pop(ATTEMPTS, None)))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    """Only `make test-full` downloads models."""
    if item.get_closest_marker("full"):
        os.environ[DOWNLOADS] = "1"
    try:
        return (yield)
    finally:
        os.environ.pop(DOWNLOADS, None)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    report = yield
    if attempts := item.config.attempts.read().decode().splitlines():
        text = "\n".join(["tests may contact only this machine and their own hosts:", *dict.fromkeys(attempts)])
        report.longrepr = f"{text}\n\n{report.longrepr}" if report.failed else text
        report.outcome = "failed"
        vars(report).pop("wasxfail", None)
    return report
