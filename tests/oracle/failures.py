"""Which failures of a step are scored, and with what. The run's word counts only for who has caused each."""

from oracle.report import Inconsistent

NO_VERDICT = ("timeout", "error", "abstained")
FINISHED = ("correct", "wrong", "scored")


def check_failures(groups: list[list[dict]], added: dict[str, list[dict]]) -> None:
    """Raise Inconsistent unless each failure that a response has caused is scored as a truncated response would be."""
    groups = [rows + added.get(rows[0]["prompt_id"], []) for rows in groups]
    for rows in groups:
        task_rows = [row for other in groups if other[0].get("task") == rows[0].get("task") for row in other]
        is_alone = sum(row["kind"] == "train" for row in rows) == 1
        witnesses = [row for row in (task_rows if is_alone else rows) if row["kind"] != "greedy"]
        is_scored = any(row["status"] not in NO_VERDICT for row in witnesses)
        has_wrong = any(row["status"] in ("wrong", "scored") for row in rows)
        lowest = min([0, *(row["reward"] for row in (rows if has_wrong else task_rows) if row["status"] in FINISHED)])
        for row in rows:
            expected = lowest if row.get("caused_failure") and is_scored else "masked"
            recorded = row["reward"] if row.get("penalised") else "masked"
            if row["status"] in NO_VERDICT and recorded != expected:
                name = f"sample {row['sample']} of {row['prompt_id']}"
                raise Inconsistent(f"{name}, which may have caused a failure, is {recorded} and not {expected}")
