"""A study over several sittings and machines: its search, the files of its finished runs, and a hub model's commit."""

import json
import shutil
from pathlib import Path

import pytest
from folders import CONFIG, finish, write_config
from pictures import png, write_rows

from megarl.config import load_config
from megarl.run.resume import held_by, run_folder
from megarl.study import runner
from megarl.study.config import load_study
from megarl.study.records import Outcome, store
from megarl.study.report import write_report
from megarl.study.results import QUANTITIES, read_results
from megarl.study.runner import run_study
from megarl.study.search import check_validation, with_rates
from megarl.study.study import RowsFailed, study
from megarl.types import UserError

pytestmark = pytest.mark.slow

MODEL = Path(__file__).parents[2] / "megarl/data/base_model"
SMALL = ["study.recipes=[raft, grpo]", "study.seeds=[0, 1]", "data.train_limit=8"]
SEARCH = [*SMALL, "study.search={lrs: [0.003, 0.001, 0.01], eval: validation.jsonl, steps: 4}"]
ON_VALIDATION = {"raft": {0.001: 0.5, 0.003: 0.5, 0.01: 0.2}, "grpo": {0.001: 0.1, 0.003: 0.6, 0.01: 0.4}}


@pytest.fixture
def made(tmp_path, monkeypatch):
    """The rows that a study has run, in their order. No model is trained: each leaves a folder with made-up numbers."""
    rows = []

    def run(row, lock, progress):
        rows.append(row)
        if row.config.optim.lr == 7:
            return Outcome(False, 1.0, "diverged"), 1
        with run_folder(row.config, "train", resume=True):
            finish(row, ON_VALIDATION[row.recipe].get(row.config.optim.lr, 0.9) if row.is_trial else 0.3 + row.seed / 5)
        return Outcome(True, 60.0), 0

    monkeypatch.setattr(runner, "_run", run)
    monkeypatch.setattr(runner, "check_run", lambda *_, **__: None)
    monkeypatch.setattr("megarl.study.report.write_plots", lambda *_: [])
    monkeypatch.chdir(tmp_path)
    Path("validation.jsonl").write_text('{"question": "1+2+3=", "answer": "6"}\n')
    return rows


def test_each_recipe_trains_with_its_best_rate_on_the_validation_problems(tmp_path, made):
    file = write_config(tmp_path, model=MODEL)
    study(file, None, SEARCH, report_only=False)
    trials, rows = made[:6], made[6:]
    assert [row.name for row in trials[:3]] == ["raft lr 0.003", "raft lr 0.001", "raft lr 0.01"]
    assert {(row.config.run.seed, row.config.run.steps, row.config.data.eval) for row in trials} == {
        (1000, 4, "validation.jsonl")
    }
    assert {(row.config.run.steps, row.config.data.eval) for row in rows} == {(8, "arithmetic")}
    assert [(row.name, load_config(row.folder / "config.yaml").optim.lr) for row in rows] == [
        *(("raft seed 0", 0.001), ("grpo seed 0", 0.003)),
        *(("raft seed 1", 0.001), ("grpo seed 1", 0.003)),
    ]
    text = (tmp_path / "study/report.md").read_text()
    assert "| `raft` | 0.500 | 0.500 | 0.200 | 0.001 (edge) |" in text
    assert "| `grpo` | 0.100 | 0.600 | 0.400 | 0.003 |" in text and "learning rate from the search" in text

    study(file, None, [*SEARCH, "study.search.lrs=[0.001, 0.003]", "study.seeds=[0, 1, 2]"], report_only=False)
    assert [(row.name, row.config.optim.lr) for row in made[10:]] == [("raft seed 2", 0.001), ("grpo seed 2", 0.003)]

    wider = [*SEARCH, "study.search.lrs=[0.001, 0.003, 0.1]"]
    with pytest.raises(UserError, match="no run has finished yet"):
        read_results(load_study(file, overrides=wider))
    with pytest.raises(UserError, match="chooses optim.lr=0.1 for raft, but .*raft/seed_0 was run with 0.001; restore"):
        study(file, None, wider, report_only=False)


def test_rows_that_await_their_rate_are_checked_with_a_rate_of_the_search(tmp_path, made, monkeypatch):
    """The default rate, which no row trains with, would get the warning that it is too low for LoRA."""
    checked_rates = []
    monkeypatch.setattr(runner, "check_run", lambda config, *_, **__: checked_rates.append(config.optim.lr))
    study(write_config(tmp_path, model=MODEL), None, SEARCH, report_only=False)
    assert checked_rates == [0.003, 0.003, 0.01, 0.01]  # each recipe's first trial, then its first seed


def test_no_seed_runs_before_all_trials_of_its_recipe_have_finished(tmp_path, made):
    with pytest.raises(RowsFailed, match="raft lr 7.0: diverged\n(.*\n)*raft seed 0: not started(.*\n)*6 of 8 runs"):
        study(write_config(tmp_path, model=MODEL), None, [*SEARCH, "study.search.lrs=[0.001, 7]"], report_only=False)
    assert all(row.is_trial for row in made) and held_by(tmp_path / "study") == "study"


@pytest.mark.parametrize(
    ("override", "words"),
    [
        ("study.search.eval=arithmetic", "study.search.eval: arithmetic/.* is also arithmetic/0 of data.eval; choose"),
        ("data.train=validation.jsonl", "study.search.eval: .* of data.train; choose"),
        ("study.search.eval=[]", "^study.search: data.eval"),
        ("study.search.seed=1", "study.search.seed=1 is one of study.seeds"),
        ("study.search.lrs=[0.1]", r"study.search.lrs=\[0.1\]"),
        ("study.search.lrs=[0.1, 0.1]", "0.1 is given twice"),
        ("study.search.lrs=[0.1, 0]", "study.search.lrs.1=0"),
        ("study.search.lr=0.1", "study.search.lr is not a known key, did you mean lrs?"),
        ("optim.lr=0.1", "^optim.lr: study.search chooses it"),
        ("study.overrides.grpo.optim.lr=0.1", "^study.overrides.grpo.optim.lr: study.search chooses it"),
        ("study.results=validation.jsonl/x", "study.results=validation.jsonl/x: validation.jsonl is not a folder"),
        ("study.published=qwen", "the table has qwen2_5_math_7b and llama_3_2_3b"),
        ("study.published=llama_3_2_3b", "study.published needs the sets of the paper in data.eval"),
    ],
)
def test_a_mistake_is_refused_before_anything_runs(tmp_path, made, override, words):
    with pytest.raises(UserError, match=words) as caught:
        study(write_config(tmp_path, model=MODEL), None, [*SEARCH, override], report_only=False)
    assert "\n" not in str(caught.value) and not made and not (tmp_path / "study").exists()


def test_one_question_about_other_images_is_another_problem(tmp_path, made):
    for number, name in enumerate(("train", "test", "validation")):
        Path(f"{number}.png").write_bytes(png(number))
        write_rows(Path(f"{name}.jsonl"), {"question": "How many?", "answer": "1", "image": f"{number}.png"})
    data = ["data.train=train.jsonl", "data.eval=test.jsonl", "data.images=true", "data.chat_template=true"]
    planned = load_study(write_config(tmp_path, model=MODEL), overrides=[*SEARCH, *data])
    check_validation(planned.trials[0], planned.rows[0])
    Path("2.png").write_bytes(png(0))
    with pytest.raises(UserError, match="is also .* of data.train"):
        check_validation(planned.trials[0], planned.rows[0])


def test_a_study_continues_from_its_files_alone_and_reports_the_same(tmp_path, made):
    shutil.copytree(MODEL, "model")
    file, kept = write_config(tmp_path, model="model"), [*SEARCH, "study.results=kept"]
    study(file, None, [*SEARCH, "study.dir=whole"], report_only=False)
    study(file, None, [*kept, "study.seeds=[0]"], report_only=False)
    assert len(files := list(Path("kept").glob("*/*"))) == 8
    assert all(len(text := one.read_text()) < 12_000 and str(tmp_path) not in text for one in files)
    shutil.rmtree("study")
    made.clear()
    study(file, None, [*kept, "study.dir=elsewhere", "learner.world_size=2"], report_only=False)
    assert [(row.name, row.config.optim.lr) for row in made] == [("raft seed 1", 0.001), ("grpo seed 1", 0.003)]

    whole = read_results(load_study(file, overrides=[*SEARCH, "study.dir=whole"]))
    shutil.rmtree("model")
    stored = read_results(load_study(file, overrides=kept))
    for quantity in QUANTITIES:
        assert stored.scores(quantity, "grpo") == pytest.approx(whole.scores(quantity, "grpo"), rel=1e-4), quantity
    assert write_report(stored).read_text() == Path("whole/report.md").read_text()


def test_files_of_other_settings_models_or_problems_are_refused(tmp_path, made):
    shutil.copytree(MODEL, "model")
    file, kept = write_config(tmp_path, model="model"), [*SMALL, "study.results=kept"]
    study(file, None, [*SMALL, "study.seeds=[0]"], report_only=False)
    study(file, None, [*kept, "study.seeds=[0]"], report_only=True)
    shutil.rmtree("study")
    with pytest.raises(UserError, match="optim.lr=0.5, but kept/raft/seed_0.json was run with 1e-06; keep it"):
        load_study(file, overrides=[*kept, "optim.lr=0.5"])
    with Path("model/model.safetensors").open("r+b") as weights:
        weights.seek(-4, 2)
        weights.write(bytes(4))
    with pytest.raises(UserError, match="model.path/model.safetensors is not what kept/raft/seed_0.json was made from"):
        run_study(load_study(file, overrides=kept))
    run_study(load_study(file, overrides=[*kept, "study.seeds=[1]"]))  # as a machine that has not seen the others
    with pytest.raises(UserError, match="seed_0.json and .*seed_1.json were made from different model.path/model"):
        read_results(load_study(file, overrides=kept))


@pytest.mark.parametrize(
    "damage",
    [
        lambda text: text[:-40],
        lambda text: "my notes",
        lambda text: '{"mine": 1}',
        lambda text: json.dumps(json.loads(text) | {"megarl_study_run": 2}),
        lambda text: json.dumps(json.loads(text) | {"answers": {}}),
        lambda text: json.dumps(json.loads(text) | {"config": {}}),
    ],
)
def test_a_file_that_is_no_record_is_named_and_stays(tmp_path, damage):
    file, kept = write_config(tmp_path, model=MODEL), [f"study.results={tmp_path}/kept"]
    row = load_study(file, overrides=kept).rows[0]
    finish(row, 0.5)
    store(row)
    row.record.write_text(text := damage(row.record.read_text()))
    with pytest.raises(UserError, match="raft/seed_0.json is not the record of a run") as caught:
        study(file, None, kept, report_only=True)
    assert "\n" not in str(caught.value) and row.record.read_text() == text


def test_scores_that_are_not_0_or_1_are_kept(tmp_path):
    chosen = load_study(write_config(tmp_path, model=MODEL), overrides=[f"study.results={tmp_path}/kept"])
    finish(row := chosen.rows[0], 0.5)
    last = row.folder / "samples/eval_000008.jsonl"
    last.write_text(last.read_text().replace('"reward": 0.0', '"reward": 0.25'))
    store(row)
    shutil.rmtree(row.folder)
    results = read_results(chosen)
    assert (results.scores("avg", "raft").mean(), results.scores("reward", "raft").mean()) == (0.5, 0.625)


def test_a_scale_with_its_own_folder_leaves_the_studys_files_alone(tmp_path):
    scales = "results: kept, search: {{lrs: [1, 2], eval: v}}, scales: {{a: {{}}, b: {{dir: b, search: null}}}}, seeds"
    file = write_config(tmp_path, text=CONFIG.replace("seeds", scales))
    same, own = (with_rates(load_study(file, scale)) for scale in "ab")
    assert same.rows[0].record == Path("kept/raft/seed_0.json") and len(same.trials) == 6
    assert own.rows[0].record is None and not own.trials


def test_all_runs_of_a_hub_model_have_the_commit_of_the_first(tmp_path, made, hub):
    first = hub.push("models/org/name", MODEL)
    file, kept = write_config(tmp_path, model="org/name"), [*SMALL, "study.results=kept"]
    study(file, None, [*SMALL, "study.seeds=[0]"], report_only=False)
    hub.push("models/org/name", MODEL)
    study(file, None, kept, report_only=False)
    shutil.rmtree("study")
    study(file, None, [*kept, "study.seeds=[0, 1, 2]"], report_only=False)
    pinned = f"org/name@{first}"
    assert len(made) == 6 and {row.config.model_dump()["model"]["path"] for row in made} == {pinned}
    assert f"starts from `{pinned}`" in (text := Path("study/report.md").read_text()) and "0.3M parameters" in text
    with pytest.raises(UserError, match="model.path='org/name@b+', but kept/raft/seed_0.json was run with"):
        load_study(file, overrides=[*kept, f"model.path=org/name@{'b' * 40}"])
