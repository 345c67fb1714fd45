"""A reward's parameters get what their names say, unless its run began with them passed by position."""

import json

import numpy as np
import pytest

from megarl.config import dump_config, load_config
from megarl.data.tasks import load_tasks
from megarl.preflight import check_reward
from megarl.rewards import user
from megarl.rewards.scoring import Batch, Completion
from megarl.rollout.task import reward_pool
from megarl.run.resume import calls_rewards_by_position, reward_calls, run_folder
from megarl.runtime.terminal import findings_of
from megarl.types import Prompt

ROW = {"question": "3+4?", "answer": "sum #### 7", "solution": "Add.", "completion": "stored", "level": 2}
PROMPT = Prompt("p", "3+4? (A) 7", np.zeros(1), "7", "rows", row=ROW)


@pytest.fixture
def call(monkeypatch):
    """Return the arguments that a function with these parameters gets for the response `said`, and the report."""

    def call(parameters, by_position=False):
        calls = []
        function = eval(f"lambda {parameters}: calls.append(locals()) or 1", {"calls": calls})
        monkeypatch.setattr(user, "load_function", lambda *_: function)
        user.load.cache_clear()
        user.scorer("mine:f", by_position=by_position).score(Batch(PROMPT, [Completion("said")]))
        return [*calls[0].values()], *user.describe_call("mine:f", by_position)

    yield call
    user.load.cache_clear()


@pytest.mark.parametrize(
    ("parameters", "arguments"),
    [
        ("prompt, response", [PROMPT.text, "said"]),
        ("prompt, response, /", [PROMPT.text, "said"]),
        ("*, prompt, response, answer", [PROMPT.text, "said", "7"]),
        ("question, completion, answer", ["3+4?", "said", "7"]),
        ("response, problem, ground_truth=None", ["said", PROMPT.text, "7"]),
        ("question, expected, model_output", ["3+4?", "7", "said"]),
        ("ground_truth, response, prompt", ["7", "said", PROMPT.text]),
        ("query, response, solution, level", [PROMPT.text, "said", "Add.", 2]),
        ("prompt, response, other=1, label=None, target=100", [PROMPT.text, "said", 1, "7", 100]),
        ("prompt, completion, **columns", [PROMPT.text, "said", {k: v for k, v in ROW.items() if k != "completion"}]),
    ],
)
def test_a_function_that_names_prompt_and_response_gets_them_with_a_warning(call, parameters, arguments):
    given, words, is_warning = call(parameters)
    assert given == arguments and is_warning and "earlier releases" in words


@pytest.mark.parametrize(
    ("parameters", "further", "is_suspect"),
    [
        ("answer, expected", [], False),
        ("solution, answer", [], False),
        ("completion, response, question", ["3+4?"], False),
        ("response, truth, question, answer", ["3+4?", "sum #### 7"], False),
        ("answer, expected, question, completion", ["3+4?", "stored"], False),
        ("response, answer, prompt='Is it right?'", ["Is it right?"], False),
        ("response, answer, prompt", [PROMPT.text], False),
        ("query, output", [], True),
        ("question, answer", [], True),
        ("ground_truth, response", [], True),
    ],
)
def test_any_other_function_gets_response_and_ground_truth_first(call, parameters, further, is_suspect):
    given, words, is_warning = call(parameters)
    assert given == ["said", "7", *further] and is_warning == is_suspect
    assert words.startswith("gets the response as `{}`, the ground truth as `{}`".format(*parameters.split(", ")))


@pytest.mark.full
@pytest.mark.processes
def test_a_run_says_how_its_rewards_are_called_and_keeps_that_when_it_is_resumed(tmp_path, monkeypatch, qwen2):
    monkeypatch.chdir(tmp_path)
    code = (
        "def right(prompt, response): return response == 'said'\ndef each(completions): return [0] * len(completions)"
    )
    (tmp_path / "named.py").write_text(code)
    settings = ["reward.name=named:right + named:each", "reward.correct_term=sum", "data.train_limit=2"]
    config = load_config("quickstart", [*settings, "data.eval=null", "run.dir=run", f"model.path={qwen2}"])
    problems, record = load_tasks(config, "train"), tmp_path / "run/inputs.json"

    def start():
        found = findings_of(lambda: check_reward(config, "train", problems))
        with (
            run_folder(config, "train", True, problems),
            reward_pool(config.reward, by_position=calls_rewards_by_position(config)) as pool,
        ):
            (tmp_path / "run/config.yaml").write_text(dump_config(config))
            (tmp_path / "run/metrics.jsonl").write_text('{"step": 1}\n')
            return [*map(str, found)], pool.grade([("said", "7", False)])[0].score

    for _ in ("new", "resumed"):
        (named, each), score = start()
        assert named.startswith("warning: reward named:right gets the prompt as `prompt`, the response as `response`;")
        assert each.endswith("reward named:each is called for each group, as in TRL") and score == 1
    inputs = json.loads(record.read_text())
    record.write_text(json.dumps({name: inputs[name] for name in inputs.keys() - reward_calls(config).keys()}))
    for _ in ("resumed", "again"):
        (named, _), score = start()
        assert named.startswith("warning: ") and "as when this run began" in named and score == 0
