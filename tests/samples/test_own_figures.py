"""From the exported table of real runs and evaluations, pandas and DuckDB get the figures that megarl records, and the
same reward gives the same verdicts again."""

import json
import subprocess
import sys
from pathlib import Path

import pandas as pd
import pytest
from analysis_libraries import analysis  # noqa: F401
from chat_templates import TEMPLATES, tokenizer_for
from documented_metrics import undocumented
from safetensors.torch import load_file, save_file
from small_runs import rows_of
from tiny_models import make_model
from whole_runs import train

pytestmark = [pytest.mark.full, pytest.mark.processes]
CODE = r"""
import re

def bonus(response, answer, weight):
    if response.count("1") == 3:
        raise ValueError("a response that the reward can't read")
    return weight * (";" in response)

def closeness(response, answer):
    boxed = re.search(r"\\boxed\{(-?\d+)\}", response)
    return -abs(int(boxed[1]) - int(answer)) / 10 if boxed else -3.0

def even(response, answer):
    return len(response) % 2 == 0

async def twice(episode):
    await episode.generate(max_tokens=2)
    if episode.columns["weight"] == 2:
        raise ConnectionError("the tool is down")
    episode.say(";")
    await episode.generate()

async def chat(episode):
    first = await episode.chat()
    episode.say("Again.", role="user")
    second = await episode.chat()
    return float(bool(first["content"] and second["content"]))
"""
TASKS = """
run: {steps: 2, export: false}
model: {path: built-in}
data: {train: train.jsonl, eval: test.jsonl, max_prompt_tokens: 16}
recipe: remax
schedule: {prompts_per_step: 12, samples_per_prompt: 4}
learner: {world_size: 1}
rollout: {max_response_tokens: 8}
eval: {samples_per_prompt: 4, problems_per_batch: 2}
tasks:
  exact: {reward: {name: math + 0.5 * mine:bonus, correct_term: math}}
  near: {reward: {name: 'mine:closeness', correct_at: null}}
  turns: {environment: {name: 'mine:twice', wait_minutes: 0.2}, reward: {name: 'mine:even'}}
"""
CHAT = """
run: {steps: 1, export: false}
model: {path: model, precision: fp32}
data: {train: train.jsonl, eval: test.jsonl, eval_limit: 4, chat_template: true, prompt_template: 'Q: {problem}',
  max_prompt_tokens: 200}
recipe: grpo
schedule: {prompts_per_step: 4, samples_per_prompt: 4}
learner: {world_size: 1}
rollout: {max_response_tokens: 100}
eval: {samples_per_prompt: 4}
environment: {name: 'mine:chat'}
reward: {name: environment + mine:even, correct_term: environment}
"""
SQL = """
select "set", avg(reward) as score, avg(pass_rate) filter (is_first) as accuracy, avg(parts['math']) as math from (
  select *, avg((status = 'correct')::int) over problem as pass_rate, sample = min(sample) over problem as is_first
  from '{file}' where kind = 'eval' and step is not distinct from {step} and reward is not null
  window problem as (partition by "set", prompt_id)
) group by "set"
"""


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch, analysis):  # noqa: F811
    monkeypatch.chdir(tmp_path)
    Path("mine.py").write_text(CODE)
    for name, numbers in {"train": range(11, 59), "test": range(61, 85)}.items():
        rows = [{"id": n, "question": f"{n}+{n % 9}=", "answer": str(n + n % 9), "weight": n % 5} for n in numbers]
        Path(f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))


def megarl(*arguments):
    done = subprocess.run([sys.executable, "-P", "-m", "megarl", *arguments], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout[-2000:] + done.stderr[-4000:]
    return done.stdout


def figures(folder, step):
    """Return the table, and for each library and format the figures of each held-out set."""
    import duckdb

    tables = {}
    for suffix in ("jsonl", "parquet"):
        megarl("samples", folder, "--out", file := f"{Path(folder).name}.{suffix}")
        table = pd.read_parquet(file) if suffix == "parquet" else pd.read_json(file, lines=True)
        held_out = table[(table.kind == "eval") & (table.step.isna() if step is None else table.step == step)]
        held_out = held_out.assign(score=held_out.reward, correct=held_out.status == "correct").dropna(subset="reward")
        held_out["math"] = held_out.parts.map(lambda parts: dict(parts).get("math"), na_action="ignore").astype(float)
        accuracy = held_out.groupby(["set", "prompt_id"]).correct.mean().groupby("set").mean()
        tables["pandas", suffix] = held_out.groupby("set")[["score", "math"]].mean().assign(accuracy=accuracy)
        with duckdb.connect(config={"autoinstall_known_extensions": False}) as database:
            query = SQL.format(file=file, step="null" if step is None else step)
            query = (
                query
                if table.parts.dropna().map(lambda parts: "math" in dict(parts)).any()
                else query.replace("parts['math']", "null::double")
            )
            tables["DuckDB", suffix] = database.sql(query).df().set_index("set")
    return table, tables


def majority(samples):
    votes = (
        samples.dropna(subset="vote").groupby("vote").status.agg(count="size", right=lambda of: (of == "correct").all())
    )
    return votes[votes["count"] == votes["count"].max()].right.mean() if len(votes) else 0.0


def assert_unchanged(config, folder, *selection):
    assert megarl("eval", config, "--responses", folder, *selection).count("\n0 of ") == 1
    regraded = sorted(Path(folder, "regraded").iterdir())[-1]
    assert (regraded / "changed.jsonl").read_text() == "" and not (regraded / "logs").exists()
    return regraded


def test_several_tasks_of_single_turns_and_episodes():
    Path("tasks.yaml").write_text(TASKS)
    train("tasks.yaml", "run")
    *_, last = steps = rows_of(Path("run/metrics.jsonl"))
    table, tables = figures("run", 2)
    assert {"error", "truncated", "scored", "correct"} <= {*table.status} and table.reward.isna().any()
    assert not undocumented(Path("run")) and {*table.kind} == {"train", "greedy", "eval"}
    for of_sets in tables.values():
        assert of_sets.score.to_dict() == pytest.approx({name: last[f"eval/{name}/score"] for name in of_sets.index})
        assert of_sets.score.mean() == pytest.approx(last["eval/score"])
        assert of_sets.accuracy[["exact", "turns"]].mean() == pytest.approx(last["eval/avg@4"])
        assert of_sets.math["exact"] == pytest.approx(last["eval/exact/part/math"])
    by_step = table[table.kind == "train"].groupby("step").reward.mean()
    assert [*by_step] == pytest.approx([row["reward/mean"] for row in steps[1:]])
    problems = table[(table.step == 2) & (table.kind == "eval") & (table.set == "exact")].groupby("row_id")
    assert problems.apply(majority).mean() == pytest.approx(last["eval/exact/maj@4"])
    assert {*problems.groups} == {str(row["id"]) for row in rows_of(Path("test.jsonl"))}
    assert_unchanged("tasks.yaml", "run", "--step", ":", "--kind", "train", "greedy", "eval")

    megarl("eval", "run/checkpoints/step_2")
    folder = "run/evaluations/step_000002"
    recorded = json.loads(Path(folder, "eval.json").read_text())["sets"]
    for of_sets in figures(folder, 2)[1].values():
        assert of_sets.score.to_dict() == pytest.approx({name: recorded[name]["score"] for name in of_sets.index})
        assert of_sets.accuracy["exact"] == pytest.approx(recorded["exact"]["avg@4"]["value"])
        assert of_sets.math["exact"] == pytest.approx(recorded["exact"]["part/math"])
    stored = pd.read_json(f"{folder}/problems.jsonl", lines=True)
    assert stored.groupby("set").reward.mean().mean() == pytest.approx(recorded["mean"]["score"])
    assert json.loads((assert_unchanged(folder, folder) / "eval.json").read_text())["sets"] == recorded


def test_chat_episodes_which_also_become_demonstrations():
    tokenizer = tokenizer_for(TEMPLATES["qwen2_5"])
    shape = {"vocab_size": len(tokenizer), "num_hidden_layers": 2, "tie_word_embeddings": False}
    make_model(Path("model"), "llama", eos_token_id=tokenizer.eos_token_id, **shape)
    tokenizer.save_pretrained("model")
    weights = load_file("model/model.safetensors")
    weights["model.embed_tokens.weight"] *= 100
    weights["model.embed_tokens.weight"][:, 0] = 200.0  # a constant feature, by which the head prefers a few tokens
    weights["lm_head.weight"][:, 0] = 0.0
    weights["lm_head.weight"][tokenizer.convert_tokens_to_ids(["a", "b", "c", "<|im_end|>"]), 0] = 1.5
    save_file(weights, "model/model.safetensors", metadata={"format": "pt"})
    Path("chat.yaml").write_text(CHAT)
    train("chat.yaml", "run")
    last = rows_of(Path("run/metrics.jsonl"))[-1]
    for of_sets in figures("run", 1)[1].values():
        assert [*of_sets.loc["test", ["score", "accuracy"]]] == pytest.approx([last["eval/score"], last["eval/avg@4"]])
    assert_unchanged("chat.yaml", "run", "--step", ":", "--kind", "train", "eval")

    keys = megarl("samples", "run", "--best", "2", "--out", "best.jsonl").partition("CONFIG")[2].split()
    roles = {tuple(said["role"] for said in row["messages"]) for row in rows_of(Path("best.jsonl"))}
    assert roles == {("user", "assistant", "user", "assistant")}
    train("chat.yaml", "sft", *keys, "schedule.prompts_per_step=2", command="sft")
    assert Path("sft/example_prompts.txt").read_text().count("Q: ") == 1
