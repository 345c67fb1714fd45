"""An evaluation's problems.jsonl, with verdicts that a test makes up."""

from megarl.samples.table import StoredSample, as_line
from megarl.types import RewardStatus


def stored(prompt_id, prompt, sample, status, **columns):
    """A row of the table; its reward follows from its verdict unless `columns` has one."""
    status = RewardStatus(status)
    values = {"set": "test", "kind": "eval", "row_id": prompt_id, "response": f"response {sample}", "answer": "1"}
    values |= {"reward": float(status == "correct") if status.is_verdict else None}
    values |= {"finish_reason": "stop", "tokens": 3, "ending": "answer"}
    return StoredSample(prompt_id=prompt_id, prompt=prompt, sample=sample, status=status, **values | columns)


def evaluated(folder, problems, **columns):
    """Write the folder's file. Each of `problems` is an id, a text and the verdicts of its samples."""
    rows = [
        stored(prompt_id, text, index, status, **columns)
        for prompt_id, text, statuses in problems
        for index, status in enumerate(statuses)
    ]
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "problems.jsonl").write_text("".join(map(as_line, rows)))
    return folder
