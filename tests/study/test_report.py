"""The report: true to the runs it is made from, honest about what is missing."""

import json

import numpy as np
import pytest
from folders import finish, write_config

from megarl.config import load_config
from megarl.runtime.messages.console import PlainConsole
from megarl.study import plots
from megarl.study.config import load_study
from megarl.study.flops import Sizes, step_flops
from megarl.study.records import Graded
from megarl.study.report import main_results, write_report
from megarl.study.results import Answers, read_results

pytestmark = pytest.mark.slow

SKILLS = {"raft": 0.2, "raft_pp": 0.8, "grpo": 0.5}


@pytest.fixture
def study(tmp_path):
    """Nine rows, of which the last one has not finished."""
    study = load_study(write_config(tmp_path))
    for row in study.rows[:-1]:
        finish(row, SKILLS[row.recipe], entropy=0.1 * (row.seed + 1))
    return study


@pytest.fixture
def few_plots(monkeypatch):
    monkeypatch.setattr(plots, "PLOTS", plots.PLOTS[:1])


def panels(file):
    return int.from_bytes(file.read_bytes()[16:20], "big") // 360  # the PNG's width


def test_results_are_the_runs_own_numbers(study):
    results = read_results(study)
    assert results.scores("avg", "raft_pp").shape == (3, 40)
    assert results.scores("avg", "raft_pp").mean() == pytest.approx(0.8)
    assert results.scores("early", "raft_pp").mean() == pytest.approx(0.2)  # step 2 of 8
    assert np.allclose(results.scores("entropy", "raft"), [[0.1], [0.2], [0.3]])
    assert results.scores("samples_kept", "grpo").tolist() == [[64.0], [64.0]]
    assert results.scores("seconds", "grpo").tolist() == [[16.0], [16.0]]


@pytest.mark.parametrize(
    ("overrides", "passes"),
    [
        (["recipe=grpo"], 3),
        (["recipe=grpo", "run.track_kl=true"], 3),
        (["recipe=grpo", "learner.lora.rank=4"], 2),
        (["recipe=grpo", "schedule.minibatch_prompts=2"], 3 + 3 / 4),
        (["recipe=raft", "schedule.minibatch_prompts=2"], 3),
        (["recipe=grpo", "recipe.kl_coef=0.1"], 3 + 5),  # the reference has five times the parameters
        (["recipe=ppo"], 3 + 1 + 3),
        (["recipe=iterative_dpo", "schedule.epochs=2", "schedule.minibatch_prompts=4"], 6 + 1 / 2),
    ],
)
def test_flops_count_the_passes_that_a_recipe_needs(overrides, passes):
    config = load_config("quickstart", ["schedule={prompts_per_step: 8}", "run.track_kl=false", *overrides])
    metrics = {"tokens/generated": 7, "tokens/gradient": 100, "tokens/pass": 150}
    assert step_flops(config, Sizes(30, 10, 50), metrics) == (2 * 10 * 7, 2 * 10 * 100 * passes)


def test_accuracy_is_reported_against_flops_and_runs_that_did_not_count_tokens_have_none(study, few_plots):
    active = 2 * (128 * (128 + 64 + 64 + 128) + 256 + 3 * 128 * 256 + 2 * 128) + 128 + 32 * 128
    text = write_report(read_results(study)).read_text()
    curve = json.loads((study.folder / "results.json").read_text())["accuracy_by_flops"]["grpo"]["0"]
    assert [point["flops/all"] for point in curve] == [step * active * (2 * 160 + 6 * 100) for step in (0, 2, 4, 6, 8)]
    assert curve[-1]["eval/avg@4"] == 0.5 and curve[-1]["flops/learner"] == 8 * 6 * 100 * active
    assert f"| {8 * 920 * active:.2e} | {8 * 600 * active:.2e} |" in text and "| 1.67% |" in text

    def without(name):
        for row in study.rows[:1] if name == "tokens/gradient" else study.rows[:-1]:
            file = row.folder / "metrics.jsonl"
            file.write_text(file.read_text().replace(name, "other"))
        return read_results(study)

    results = without("tokens/gradient")  # in one run of raft
    assert results.scores("learner_flops", "grpo").tolist() == [[8 * 6 * 150 * active]] * 2
    results = without("tokens/pass")
    assert "FLOPs are calculated" not in write_report(results).read_text() and results.scores("flops", "grpo") is None
    assert panels(study.folder / "plots/avg.png") == 3


def test_a_repeated_problem_counts_once():
    once = Answers({"set": Graded(samples=2, correct=[0, 1, 2])})
    repeated = Answers({"set": Graded(samples=2, correct=[0, 1, 2] * 4, numbers=[0, 1, 2] * 4)})
    assert repeated.avg == pytest.approx(once.avg)


def test_missing_verdicts_give_no_recipe_a_lead(tmp_path):
    study = load_study(write_config(tmp_path))
    for row in study.rows:
        finish(row, 0.5)
        file = row.folder / "samples/eval_000008.jsonl"
        if row.recipe == "grpo":  # its grader is down for all wrong answers
            file.write_text(file.read_text().replace('"wrong", "reward": 0.0', '"error", "reward": null'))
    results = read_results(study)
    lead = results.leads("avg", "grpo", "raft")(0.95)
    assert lead.mean == 0.5 and lead.low < 0
    assert (
        "at the end (missing verdicts: 80; avg@4 1.000 (0.500 to 1.000 possible))" in write_report(results).read_text()
    )


def test_sets_count_alike_however_many_problems_they_have():
    easy, hard = Graded(samples=2, correct=[2] * 30, rewards=[2.0] * 30), Graded(samples=2, correct=[0] * 10)
    answers = Answers({"easy": easy, "hard": hard})
    for scores in (answers.avg, answers.solved):
        assert scores.mean() == pytest.approx(0.5) and scores.std() == pytest.approx(0)  # none varies within its set
    assert answers.reward.mean() == pytest.approx(1)
    assert Answers({"one": Graded(samples=2, correct=[2] * 30 + [0] * 10)}).avg.mean() == 0.75


def test_the_report_states_results_claims_and_how_they_were_measured(study, few_plots):
    text = write_report(read_results(study)).read_text()
    rows = [line for line in text.splitlines() if line.startswith("| `")]
    assert [row.split("`")[1] for row in rows[:3]] == ["raft_pp", "grpo", "raft"]  # the best first
    assert "| `raft_pp` | 3 | 0.800 [" in text and "| +0.600 [" in text and "| `grpo` | 2 | 0.500 [" in text
    (claim,) = [line for line in text.splitlines() if line.startswith("| RAFT++ is better than RAFT ")]
    assert "+0.600 [" in claim and claim.endswith("| supports |")
    assert "**Incomplete:** 1 of 9 runs have not finished: grpo seed 2." in text
    for words in (
        "covers one task (`arithmetic`)",
        "0.3M parameters",
        "The seeds are 0, 1, 2",
        "40 held-out problems",
        "Holm",
    ):
        assert words in text
    assert "**2 of 4 claims are decided:** 1 supported and 1 contradicted. Undecided: 2; not measured: 0." in text
    assert [text.count(f"| {verdict} |") for verdict in ("supports", "contradicts", "can't tell")] == [1, 1, 2]
    assert "| not measured |" not in text and "through training, at step 2." in text


def test_the_terminal_gets_the_main_results_with_the_best_recipe_first(study, capsys):
    PlainConsole(width=200).print(main_results(read_results(study)))
    lines = [line for line in capsys.readouterr().out.splitlines() if "[" in line]
    assert "avg@4 [95%]" in lines[0] and "raft_pp" in lines[1] and "0.800 [" in lines[1] and "+0.600 [" in lines[1]


def test_all_numbers_are_in_the_json_and_writing_again_changes_nothing(study, few_plots):
    folder = study.folder
    write_report(read_results(study))
    before = {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}
    results = json.loads((folder / "results.json").read_text())
    assert results["recipes"]["raft"]["avg"]["mean"] == pytest.approx(0.2)
    assert [row["step"] for row in results["runs"]["raft_pp"]["2"]] == [0, 2, 4, 6, 8]
    assert results["runs"]["raft_pp"]["2"][-1]["eval/avg@4"] == pytest.approx(0.8)
    assert {claim["verdict"] for claim in results["claims"]} >= {"supports", "not measured"}
    write_report(read_results(study))
    assert {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()} == before


@pytest.mark.full
def test_every_quantity_is_plotted_against_steps_samples_and_flops(study):
    text = write_report(read_results(study)).read_text()
    assert panels(study.folder / "plots/avg.png") == 4
    files = sorted(path.name for path in (study.folder / "plots").iterdir())
    assert files == [f"{name}.png" for name in ("all_correct", "all_wrong", "avg", "entropy", "kl", "mixed", "reward")]
    assert all(f"(plots/{name})" in text for name in files)


def test_what_was_not_measured_is_left_out(study):
    for row in study.rows[:-1]:
        file = row.folder / "metrics.jsonl"
        lines = [json.loads(line) for line in file.read_text().splitlines()]
        kept = [{key: value for key, value in line.items() if "kl" not in key} for line in lines]
        file.write_text("".join(json.dumps(line) + "\n" for line in kept))
    text = write_report(read_results(study)).read_text()
    assert not (study.folder / "plots/kl.png").exists() and "| – |" in text


def test_the_report_says_what_entropy_was_measured_on(study, few_plots):
    assert "samples of the first 40 held-out problems alone" in write_report(read_results(study)).read_text()
    for row in study.rows[:-1]:
        file = row.folder / "metrics.jsonl"
        file.write_text(file.read_text().replace("eval/entropy", "eval/other"))
    assert "held-out problems alone" not in write_report(read_results(study)).read_text()


def test_the_report_says_what_was_set_otherwise_for_a_recipe(tmp_path, study, few_plots):
    text = write_report(read_results(study)).read_text()
    assert "4 prompts x 4 samples" in text and "All recipes use these settings." in text
    changes = [
        "optim.lr=0.5",
        "study.overrides={grpo: {schedule.epochs: 2, recipe.clip_high: 0.3}, raft: {optim.lr: 2.0}}",
    ]
    other = load_study(write_config(tmp_path / "other"), overrides=changes)
    for row in other.rows:
        finish(row, 0.5)
    text = write_report(read_results(other)).read_text()
    assert "learning rate 0.5" in text and "All recipes use these settings." not in text
    assert "use other settings: `raft`: optim.lr=2.0; `grpo`: schedule.epochs=2, recipe.clip_high=0.3." in text
