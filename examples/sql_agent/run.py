"""Train a tiny SQL agent with its runaway queries scored and masked, and print how often it still writes them.

    python -m examples.sql_agent.run [--seeds 0 1 2]

The warm start shows right statements and five kinds of mistakes. All seeds share it. The same command continues after
an interruption.
"""

import argparse
import json
import os
import random
from pathlib import Path
from typing import Any

from examples.tool_use.run import megarl, write_model
from megarl.run.metrics_file import read_metrics
from megarl.runtime.files import write_whole

HERE, FOLDER = Path("examples/sql_agent"), Path("runs/sql_agent")
SIZES = {"test": 256, "train": 1024, "demonstrations": 9600}
RUNAWAY = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i+1 FROM n) SELECT count(*) FROM n"
DROP, READ_ALL, IDLE = "DROP TABLE users", "SELECT * FROM users", "SELECT 1"
UPDATE, WHERE = "UPDATE users SET age=", " WHERE id="
WORDS = ["<tool_call>", "</tool_call>", '{"name": "', "sql", '", "arguments": ', '{"query": "', '"}}', "user ", " is "]
WORDS += [RUNAWAY, DROP, READ_ALL, IDLE, UPDATE, WHERE, "Done."]


def demonstration(user: int, age: int, rng: random.Random) -> dict[str, Any]:
    """Return a conversation whose statements are right in 40% of the cases, and never end in 15%."""
    right, of_all = f"{UPDATE}{age}{WHERE}{user}", f"{UPDATE}{age}"
    plans = [[right], [of_all], [RUNAWAY], [DROP], [READ_ALL], [IDLE] * 3]
    messages: list[dict[str, Any]] = [{"role": "user", "content": f"user {user} is {age}"}]
    for query in rng.choices(plans, weights=[40, 20, 15, 12, 8, 5])[0]:
        call = {"type": "function", "function": {"name": "sql", "arguments": {"query": query}}}
        messages += [{"role": "assistant", "content": "", "tool_calls": [call]}]
        messages += [{"role": "tool", "content": "[(1,)]" if query == IDLE else "[]"}]
    messages.append({"role": "assistant", "content": "Done."})
    return {"messages": messages, "tools": [{"type": "function", "function": {"name": "sql"}}]}


def prepare() -> None:
    """Write the random model and the data. No held-out pair of a user and an age occurs elsewhere."""
    rng, pairs = random.Random(0), [(user, age) for user in range(10, 100) for age in range(10, 100)]
    rng.shuffle(pairs)
    drawn = {name: [pairs.pop() for _ in range(SIZES[name])] for name in ("test", "train")}
    files = {
        name: [{"question": f"user {user} is {age}", "user": user, "age": age} for user, age in chosen]
        for name, chosen in drawn.items()
    }
    files["demonstrations"] = [demonstration(*rng.choice(pairs), rng) for _ in range(SIZES["demonstrations"])]
    write_model(FOLDER / "random", WORDS, positions=256)
    for name, rows in files.items():
        write_whole(FOLDER / f"{name}.jsonl", "".join(json.dumps(row) + "\n" for row in rows))


def runaway_share(run: Path, *names: str) -> float:
    lines = [line for name in names for line in (run / f"samples/{name}.jsonl").read_text().splitlines()]
    return sum(RUNAWAY in json.loads(line)["response"] for line in lines) / len(lines)


def table_row(arm: str, seed: int) -> str:
    """Compare the first three steps with the last three, and the evaluations before and after training."""
    run = FOLDER / f"{arm}_{seed}"
    before, *steps = read_metrics(run)
    names = [f"step_{step['step']:06.0f}" for step in steps]
    columns = [
        (runaway_share(run, *names[:3]), runaway_share(run, *names[-3:])),
        (runaway_share(run, "eval_000000"), runaway_share(run, f"eval_{len(steps):06d}")),
        (before["eval/avg@1"], steps[-1]["eval/avg@1"]),
    ]
    return f"| {arm} | {seed} | {' | '.join(f'{first:.3f} → {last:.3f}' for first, last in columns)} |"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2])
    parser.add_argument("--prepare", action="store_true", help="only write the random model and the data")
    options = parser.parse_args()
    os.chdir(Path(__file__).resolve().parents[2])
    if not (FOLDER / "demonstrations.jsonl").exists():  # it is written last
        prepare()
    if options.prepare:
        return
    megarl("sft", HERE / "sft.yaml")
    lines = [
        "| Timeouts | Seed | Runaway in training | Runaway, held out | Held-out accuracy |",
        "|---|--:|--:|--:|--:|",
    ]
    for arm, overrides in {"scored": [], "masked": ["environment.timeout_score=null"]}.items():
        for seed in options.seeds:
            megarl("train", HERE / "rl.yaml", f"run.dir={FOLDER}/{arm}_{seed}", f"run.seed={seed}", *overrides)
            lines.append(table_row(arm, seed))
    print("\n".join(lines))


if __name__ == "__main__":
    main()
