"""The parts of a replay that need no run: a step's file, incidents and their checkpoints, causes and the page."""

import math
from collections import namedtuple

import numpy as np
import pytest

from megarl.commands.replay.causes import causes_of, mismatch_by
from megarl.commands.replay.page import page, section
from megarl.commands.replay.results import Gradient, Replayed, Traced
from megarl.config import parse_config
from megarl.rollout.engines.messages import Request, Response
from megarl.rollout.graded import read_graded, write_graded
from megarl.rollout.journal import Journal
from megarl.run.incidents import Incident, checkpoint_of, forget_incidents, incidents_of, spared_for_replay
from megarl.types import Prompt, RewardStatus, Rollout, SampleGroup, UserError

CONFIG = parse_config({"model": {"path": "m", "precision": "bf16"}, "data": {"train": "arithmetic"}})
MARKUP = '<script>alert(1)</script>"\x1b[2J\ud800'


def response(seed, engine=0, tokens=4):
    rng = np.random.default_rng(seed)
    logprobs = -rng.random(tokens, np.float32)
    return Response(
        rng.integers(9, size=tokens, dtype=np.int32), logprobs, "stop", np.zeros(tokens, np.int32), engine=engine
    )


def prompt(name="p"):
    return Prompt(name, "", np.array([1, 2], np.int32), "", "set")


def test_a_step_is_read_as_it_was_graded_also_after_its_engine_is_forgotten(tmp_path):
    kept, folder = Journal(tmp_path, print), tmp_path / "rollouts"
    requests = [Request([1], seed, 0) for seed in range(4)]
    kept.of(requests, 1)
    for request in requests:
        kept.keep(request, response(request.seed, engine=request.seed % 2))
    samples = [response(i, i % 2).as_sample(i, status=RewardStatus.WRONG, score=i / 3, seed=i) for i in range(4)]
    probe = SampleGroup(prompt("q"), [response(9, engine=1).as_sample(0)])
    write_graded(folder, 0, Rollout([SampleGroup(prompt(), samples[:2], [samples[2]], samples[3])], probe=[probe]))
    (tmp_path / "kept").mkdir()
    for file in folder.iterdir():
        (tmp_path / "kept" / file.name).hardlink_to(file)
    kept.forget_engines({1}, 0)
    assert sorted(kept.of(requests, 1)) == [0, 2]
    found = read_graded(tmp_path / "kept", 0)
    for one, other in zip([*found.samples, *found.probe[0].samples], [*samples, *probe.samples], strict=True):
        assert (one.index, one.reward, one.status, one.engine) == (
            other.index,
            other.reward,
            other.status,
            other.engine,
        )
        assert np.array_equal(one.rollout_logprobs, other.rollout_logprobs)
    assert found.groups[0].greedy.index == 3
    (tmp_path / "kept/step_000001").write_bytes(b"")
    with pytest.raises(UserError, match="lacks its responses"):
        read_graded(tmp_path / "kept", 0)
    kept.close()


def test_the_first_incident_that_is_worth_it_keeps_its_checkpoint_while_the_disk_has_room(tmp_path, monkeypatch):
    for step, spares in ((1, True), (12, False), (22, True), (32, True)):
        incident = Incident(step, step // 10 * 10, step // 10 * 10 + 1, spares_checkpoint=spares)
        incident.folder(tmp_path).mkdir(parents=True)
        incident.write(tmp_path)
    checkpoint_of(tmp_path, 20).mkdir(parents=True)
    (checkpoint_of(tmp_path, 20) / "metadata.json").write_text("x" * 100)
    (own := tmp_path / "incidents/step_000012/notes.txt").write_text("mine")
    assert spared_for_replay(tmp_path, [10, 20, 30]) == {20}
    monkeypatch.setattr("shutil.disk_usage", lambda _: namedtuple("Usage", "free")(150))
    assert spared_for_replay(tmp_path, [10, 20, 30]) == set()
    forget_incidents(tmp_path)
    assert [incident.step for incident in incidents_of(tmp_path)] == [1, 22] and own.read_text() == "mine"


def step_with(differences, name="p", **gradient):
    """Two engines, of which the second has a response to each of 16 prompts that differs so."""
    samples = []
    for i in range(32):
        sample = response(i, engine=i % 2, tokens=len(differences)).as_sample(i)
        mismatch = np.array(differences, np.float32) * (i % 2)
        ones = [np.ones(len(differences), np.float32)] * 3
        samples.append(Traced(prompt(f"{name}{i}"), sample, False, mismatch, sample.rollout_logprobs + mismatch, *ones))
    return Replayed(1, {}, samples=samples, gradients=[Gradient(1.0, {name: 1.0}, {samples[0]: 1.0}, **gradient)])


def texts(one):
    return [MARKUP] * len(one.mismatch)


@pytest.mark.parametrize(
    ("result", "expected"),
    [
        (step_with([0.02, 0.3, 0.0, 0.01]), None),
        (step_with([0.2, 0.2]), "the log-probs of engine 1 differ from the learner's by 0.2 on average in 32 tokens"),
        (step_with([0.0] * 199 + [9.0]), "token 199"),
        (step_with([0.0], is_spike=True, usual=0.1), "no small set of prompts explains it, and p has 1 of it"),
        (step_with([0.0], suspects=["p0"], without_suspects=0.9), None),
        (step_with([math.nan]), "the learner's log-probs are NaN or Inf in 32 of 32 samples"),
    ],
)
def test_only_what_rounding_cannot_explain_is_a_cause(result, expected):
    found = [cause.what for cause in causes_of(CONFIG, result, texts)]
    assert len(found) == bool(expected) and all(expected in what for what in found)


def test_a_step_that_the_replay_does_not_reproduce_is_a_cause():
    result = step_with([0.0])
    result.recorded = {"updates/refused": 1}
    result.metrics = {"updates/refused": 0, "optim/grad_norm_max": 1.0}
    (cause,) = causes_of(CONFIG, result, texts)
    assert "skipped 1 updates" in cause.what and "faulty" in cause.advice


def test_the_mismatch_is_split_by_a_key_of_each_token():
    found = mismatch_by(step_with([0.5, -0.25]), lambda one: np.full(2, one.sample.engine))
    assert found == {0: (32, 0.0, 0.0), 1: (32, 0.375, 0.5)}


def test_texts_stay_text_on_the_page():
    result = step_with([0.2, 0.2], name=MARKUP, suspects=[MARKUP], without_suspects=0.1)
    causes = causes_of(CONFIG, result, texts)
    html = page(MARKUP, causes, [MARKUP], [["step"], [MARKUP]], [section(result, causes, texts, lambda _: MARKUP)])
    assert len(causes) == 2 and b"&lt;script&gt;" in html.encode() and "<script" not in html and "\x1b" not in html
