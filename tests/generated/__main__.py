"""Run generated configs, two at a time. A case that fails is reduced, and its folder stays in build/generated/.

pairs          every valid pair of levels; on an unchanged tree it goes on with those that are not covered
soak MINUTES   random cases with a new seed; with --results, it resumes that record
case CASE ...  these, as a failure names them
"""

import argparse
import hashlib
import itertools
import json
import math
import multiprocessing
import os
import random
import shutil
import sys
import tempfile
import time
import traceback
from collections import Counter
from concurrent.futures import FIRST_COMPLETED, ProcessPoolExecutor, wait
from pathlib import Path

import conftest  # noqa: F401, for the variables of tests
import forks
from transformers.utils.logging import disable_progress_bar

from generated import soak_record
from generated.cases import Case, cases_with, covering_array, random_case, valid_pairs
from generated.conflicts import UNDECIDABLE
from generated.coverage import covered, trained
from generated.trial import Trial, Violation, describe, reduced

ROOT = Path(__file__).parents[2]
TURNS = 4  # after the array come cases for the pairs that following advice has changed, or that were left unchecked
OUT = ROOT / "build/generated"


def try_case(case, cache, reduces):
    name = hashlib.sha1(str(case).encode()).hexdigest()[:8]
    trial, failure, began = Trial(case, OUT / name, cache), None, time.monotonic()
    try:
        trial.run()
        shutil.rmtree(trial.folder)
    except Violation as violation:
        if reduces:  # which can take long
            print(f"reducing {case}, which failed with {violation}", flush=True)
        failure = describe(*(reduced(trial, violation) if reduces else (trial, violation)))
    except Exception as error:  # a hang, or a fault of the trial's own
        failure = describe(trial, "".join(traceback.format_exception(error)))
    record = {"case": str(case), "failure": failure, "changed": [*case.levels.keys() - trial.settings.covered]}
    return record | {
        "refusals": trial.settings.refusals,
        "unchecked": trial.unchecked,
        "seconds": round(time.monotonic() - began, 1),
    }


def try_all(cases, options):
    """Yield each case's record."""
    cases, context = iter(cases), multiprocessing.get_context("fork")
    with forks.serving(), tempfile.TemporaryDirectory() as cache, ProcessPoolExecutor(options.jobs, context) as pool:
        running = set()
        while True:
            for case in itertools.islice(cases, options.jobs - len(running)):
                running.add(pool.submit(try_case, case, Path(cache), not options.no_reduce))
            if not running:
                return
            done, running = wait(running, return_when=FIRST_COMPLETED)
            for record in (future.result() for future in done):
                outcome = f"FAILED {record['failure']}\n" if record["failure"] else f"passed {record['case']}"
                print(f"{record['seconds']:5.0f} s {outcome}", flush=True)
                yield record


def tree(folders=("megarl", "tests/generated", "tests/oracle", "tests/support")):
    """A digest of the code that decides a case's result."""
    files = sorted(file for folder in folders for file in (ROOT / folder).rglob("*.py"))
    return hashlib.sha1(b"".join(file.read_bytes() for file in files)).hexdigest()[:12]


def pairs(options):
    file = options.results or OUT / f"pairs-{tree()}.jsonl"
    stored = [json.loads(line) for line in file.read_text().splitlines()] if file.exists() else []
    valid, records = valid_pairs(), [record for record in stored if not record["failure"]]
    for turn in range(1, options.turns + 1):
        missing = valid - covered(records) - (UNDECIDABLE & trained(records))
        if not missing or any(record["failure"] for record in records):
            break
        seed = options.seed or 0
        cases = cases_with(missing, 1000 * (seed + len(records)) + 200 * turn) if records else covering_array(seed)
        print(f"{len(missing):,} pairs have yet to be covered, in {len(cases)} cases", flush=True)
        for record in try_all(cases, options):
            with file.open("a") as results:
                print(json.dumps(record), file=results)
            records.append(record)
    passed, compared = valid & trained(records), valid & covered(records)
    print(f"{len(compared):,} of {len(valid):,} valid pairs are covered")
    print(f"{len(passed - compared):,} more have passed only in cases that the oracle left a part of unchecked")
    for pair in sorted(map(sorted, missing := valid - compared - (UNDECIDABLE & passed)))[:20]:
        print("  not yet:", ",".join(f"{factor}={level}" for factor, level in pair))
    return records, not missing


def soak(options):
    seed, end = options.seed or random.randrange(1, 10**6) * 10**4, time.monotonic() + 60 * float(options.words[0])
    file, package = options.results or OUT / f"soak-{seed}.jsonl", tree(["megarl"])
    records = soak_record.read(file)
    earlier = len(records)
    print(f"--results {file}", flush=True)

    def continues(_):
        return time.monotonic() < end and soak_record.clean_cases(records, package) < options.clean

    seeds = itertools.takewhile(continues, soak_record.open_seeds(records, seed))
    for record in try_all(map(random_case, seeds), options):
        records.append(record | {"seed": Case.parse(record["case"]).seed, "package": package})
        with file.open("a") as results:
            print(json.dumps(records[-1]).replace(f"{ROOT}/", "").replace(f"{sys.base_prefix}/", ""), file=results)
    print(soak_record.summary(records, package))
    return records[earlier:], True


def named(options):
    return [*try_all(map(Case.parse, options.words), options)], True


def main():
    modes = {"pairs": pairs, "soak": soak, "case": named}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("mode", choices=modes)
    parser.add_argument("words", nargs="*")
    parser.add_argument("--seed", type=int, help="of the covering array, or of a soak's first case")
    parser.add_argument("--jobs", type=int, default=min(os.cpu_count(), 2))
    parser.add_argument("--results", type=Path, help="keep the results here, whatever has changed since")
    parser.add_argument("--clean", type=int, default=math.inf, help="soak: stop after so many passed cases in a row")
    parser.add_argument("--turns", type=int, default=TURNS, help="pairs: rounds of cases; 0 only counts the results")
    parser.add_argument("--no-reduce", action="store_true", help="report failing cases as they are")
    options = parser.parse_intermixed_args()
    disable_progress_bar()
    OUT.mkdir(parents=True, exist_ok=True)
    records, is_complete = modes[options.mode](options)
    failed = sum(bool(record["failure"]) for record in records)
    refused = sum(len(record["refusals"]) for record in records)
    print(f"{len(records)} configs ran, after {refused} refusals whose advice was followed")
    reasons = Counter(line.partition(":")[2].strip()[:80] or line[:80] for r in records for line in {*r["unchecked"]})
    print(f"the oracle left a part of {sum(bool(record['unchecked']) for record in records)} unchecked")
    for reason, count in reasons.most_common(5):
        print(f"  {count} x {reason}")
    print(f"{len(records) - failed} passed, {failed} failed")
    sys.exit(failed > 0 or not is_complete)


main()
