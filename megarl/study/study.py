"""The command `megarl study`: run the unfinished rows, then write the report."""

import importlib.util

from megarl.runtime.messages.console import PlainConsole
from megarl.runtime.storage.guarded_folders import storage_policy
from megarl.study.config import load_study
from megarl.study.fetch import fetched
from megarl.study.records import store
from megarl.study.results import finished_rows, read_results
from megarl.study.runner import run_study
from megarl.study.search import with_rates
from megarl.types import UserError


class RowsFailed(RuntimeError):
    """Some rows failed; the others have run and are in the report."""


@storage_policy()
def study(path: str, scale: str | None, overrides: list[str], report_only: bool, prepare_only: bool = False) -> None:
    """Run a study, then report. Raises UserError before anything runs, RowsFailed after the report if rows failed."""
    if importlib.util.find_spec("matplotlib") is None:
        raise UserError("the plots of a study need matplotlib; pip install matplotlib")
    from megarl.study.report import check_report, main_results, write_report

    chosen = load_study(path, scale, overrides)
    check_report(chosen.folder)
    if prepare_only:
        fetched(with_rates(chosen), PlainConsole(soft_wrap=True), trains_here=False)
        print("the data and the model are in the cache (HF_HOME); the study now runs without the hub")
        return
    failures = [] if report_only else run_study(chosen, path)
    for row in chosen.all_rows:  # those that finished before study.results was set
        store(row, regrade=bool(chosen.published))
    chosen = with_rates(chosen)
    if report_only or finished_rows(chosen):
        results = read_results(chosen)
        report = write_report(results)
        PlainConsole(soft_wrap=True).print(main_results(results))
        print(f"report: {report}")
    if failures:
        again = "run the same command again to retry: finished runs are skipped"
        raise RowsFailed("\n".join([*failures, f"{len(failures)} of {len(chosen.all_rows)} runs failed; {again}"]))
