"""The findings of `megarl doctor` on each node: versions, driver, RDMA, and which code each part of a run will use."""

import json
import subprocess
import sys

from gpu.report import Report


def run(report: Report) -> None:
    done = subprocess.run([sys.executable, "-m", "megarl.cli", "doctor", "--json"], stdout=subprocess.PIPE, text=True)
    for row in json.loads(done.stdout):
        text = row["found"] + f"; {row['fix']}" * bool(row["fix"])
        if row["verdict"] == "warning":
            report.warning(row["name"], text)
        else:
            report.holds(row["name"], row["verdict"] == "ok", text)
