"""Calls as programs for the earlier releases wrote them."""

import runpy
import shlex
import sys
from pathlib import Path

import numpy as np
import pytest
import torch

from megarl import cli
from megarl.algorithms import RECIPES, Recipe, credit, loss, mismatch_weights
from megarl.algorithms.credit import credit_groups
from megarl.config import DataConfig, load_config
from megarl.data import arithmetic
from megarl.rewards.pool import RewardPool
from megarl.study.config import load_study
from megarl.types import Prompt, RewardStatus, Sample, SampleGroup

TOOLS = Path(__file__).parents[2] / "tools"
PROMPTS, MASK = torch.tensor([7, 7, 3]), torch.tensor([[1.0, 1, 1], [1, 0, 0], [1, 1, 0]])


def test_credit_has_the_rewards_that_its_advantages_are_made_of():
    assert credit(RECIPES["reinforce"], PROMPTS, torch.tensor([1, 0, 0])).rewards.tolist() == [1, -1, -1]


@pytest.mark.parametrize(
    ("aggregation", "of_rows"),
    [
        ("token_mean", [1 / 6] * 3),
        ("seq_mean_token_mean", [1 / 9, 1 / 3, 1 / 6]),
        ("seq_mean_token_sum_norm", [1 / 15] * 3),
        ("prompt_mean_token_mean", [1 / 8, 1 / 8, 1 / 4]),
    ],
)
def test_a_loss_from_token_weights_and_tokens_with_their_count_of_sequences(aggregation, of_rows):
    from megarl.algorithms.loss import Tokens, count_present, policy_loss, token_weights

    recipe, (new, old) = Recipe.named("grpo", aggregation=aggregation), -torch.rand(2, 3, 3)
    mask, sequence, prompt = MASK.flatten(), torch.arange(9) // 3, PROMPTS.repeat_interleave(3)
    weights = token_weights(recipe, mask, sequence, prompt, 5)
    torch.testing.assert_close(weights.view(3, 3), MASK * torch.tensor(of_rows)[:, None])
    given = (new.flatten(), torch.zeros(9), torch.ones(9), weights, mask, sequence, prompt)
    expected = loss(recipe, new, old, torch.ones(3), MASK, prompt_ids=PROMPTS, max_response_tokens=5)
    by_position = Tokens(*given, count_present(sequence, mask), old.flatten())
    for tokens in (by_position, Tokens(*given, sequences=3, old_logprobs=old.flatten()), Tokens(*given, old.flatten())):
        torch.testing.assert_close(policy_loss(recipe, tokens), expected)


@pytest.mark.parametrize(("old", "kept"), [("seq_reject", [0, 1, 0]), ("geo_reject", [1, 1, 0])])
def test_rejection_under_its_old_name_keeps_its_bounds(old, kept):
    recipe = load_config("quickstart", [f"recipe.mismatch={old}", "recipe.mismatch_high=1.5"]).recipe
    assert (recipe.mismatch, recipe.rejection_low, recipe.rejection_high) == ("none", 0.5, 1.5)
    ratios = torch.tensor([1.2, 1.2, 1.6]).repeat_interleave(3)
    weights = mismatch_weights(recipe, ratios.log(), torch.zeros(9), MASK.flatten(), torch.arange(9) // 3)
    assert torch.equal(weights.view(3, 3), MASK * torch.tensor(kept)[:, None])


@pytest.mark.parametrize("keep", [None, MASK > 0, MASK > 1], ids=["all", "some", "none"])
def test_logprobs_and_entropies_from_logits_with_their_gradient(keep):
    from megarl.ops.logprob import logprob_and_entropy

    logits, targets = torch.randn(3, 3, 12, requires_grad=True), torch.randint(10, (3, 3))
    found = logprob_and_entropy(logits, targets, keep=keep, vocab_size=10, temperature=0.7)
    policy = torch.distributions.Categorical(logits=logits[..., :10] / 0.7)
    expected = [value * (1 if keep is None else keep) for value in (policy.log_prob(targets), policy.entropy())]
    torch.testing.assert_close(list(found), expected)
    torch.testing.assert_close(*(torch.autograd.grad((a + 3 * b).sum(), logits) for a, b in (found, expected)))


def test_samples_with_one_weight_version_become_batches_and_minibatches():
    from megarl.data.batch import build_batch, minibatches

    from megarl.types import Batch

    response = (0, np.array([5, 1], np.int32), np.array([-1, -2], np.float32), "", "stop")
    samples = [
        Sample(*response, 4, RewardStatus.CORRECT),
        Sample(*response, weight_version=4, status=RewardStatus.WRONG),
    ]
    assert [(sample.weight_version, sample.weight_versions.tolist()) for sample in samples] == [(4, [4, 4])] * 2
    groups = [SampleGroup(Prompt(str(n), "", np.full(n + 1, 9, np.int32), "", ""), samples) for n in range(3)]
    batch = build_batch(groups, credit_groups(RECIPES["raft"], groups))
    assert [part.prompt_index.tolist() for part in minibatches(batch, 3, 2, epochs=2)] == [[0, 1], [2]] * 2
    logprobs = batch.rollout_logprobs
    old = Batch(
        batch.tokens, batch.cu_seqlens, batch.mask, batch.advantages, batch.prompt_index, logprobs, 2 * logprobs
    )
    assert old.prompt_lengths.tolist() == [1, 2, 3]
    assert old.select(torch.tensor([1])).old_logprobs.tolist() == [0, 0, -2, -4]


def test_small_functions_by_their_old_paths():
    from megarl.config.files import apply_override
    from megarl.metrics import mismatch_metrics
    from megarl.published import published_values

    from megarl.data.prompts import encode_prompts
    from megarl.rewards import check_name
    from megarl.rewards.user import verdict

    apply_override(values := {}, "optim.lr=2e-4")
    assert values == {"optim": {"lr": 2e-4}}
    assert published_values("paper", "dpo")["schedule"]["epochs"] == 2
    assert mismatch_metrics(torch.tensor([0.5, 9]), torch.zeros(2), torch.tensor([1, 0]))["mismatch/max"] == 0.5
    assert (verdict("operator:eq", "a", "a"), verdict("operator:eq", "a", "b")) == (True, False)
    tokenizer = arithmetic.tokenizer()
    assert encode_prompts(DataConfig(train="x"), texts=["1+1="], tokenizer=tokenizer) == [tokenizer.encode("1+1=")]
    with pytest.raises(ValueError, match="reward.name"):
        check_name("maths")


@pytest.mark.slow
def test_demonstrations_and_rotary_frequencies(tmp_path):
    from megarl.models.family import read_hf_config, rope_type, rotary_inv_freq
    from megarl.sft import load_demonstrations

    (tmp_path / "d.jsonl").write_text(
        f'{{"question": "1+1=", "answer": "2"}}\n{{"question": "1=", "answer": "{"1" * 50}"}}'
    )
    config = load_config("quickstart", [f"data.train={tmp_path}/d.jsonl", "schedule.prompts_per_step=1"])
    prompts, responses, dropped = load_demonstrations(config, tokenizer := arithmetic.tokenizer())
    assert (tokenizer.decode(responses[prompts.prompts[0].id]), dropped) == ("2<eos>", 1)
    hf_config = read_hf_config(config.model.path)
    assert rope_type(hf_config) == "default"
    torch.testing.assert_close(rotary_inv_freq(hf_config), 10000 ** (-torch.arange(16) / 16))


@pytest.mark.processes
def test_a_users_reward_grades_against_a_plain_reference():
    with RewardPool(reward="operator:eq") as pool:
        items = [("42", "42", False), ("41", "42", False), ('{"answer": 1}', '{"answer": 1}', False), ("x", "x", False)]
        assert [verdict.status for verdict in pool.grade(items)] == ["correct", "wrong", "correct", "correct"]


def run_tool(monkeypatch, name, *arguments):
    monkeypatch.setattr(sys, "argv", [name, *map(str, arguments)])
    runpy.run_path(str(TOOLS / name), run_name="__main__")


def test_the_script_that_prepares_data(tmp_path, monkeypatch):
    (tmp_path / "in.jsonl").write_text('{"question": "What is 1 + 1?", "answer": "So #### 2"}\n' * 2)
    run_tool(monkeypatch, "prepare_data.py", tmp_path / "in.jsonl", "--preset", "gsm8k", "--out", tmp_path / "o.jsonl")
    assert len((tmp_path / "o.jsonl").read_text().splitlines()) == 1


def test_the_script_that_fetches_a_model_leaves_a_complete_folder_or_none(tmp_path, monkeypatch):
    def download(model, local_dir, allow_patterns):
        local_dir.mkdir()
        for name in allow_patterns[:served]:
            (local_dir / name).touch()
        if served < len(allow_patterns):
            raise ConnectionError("no route")

    monkeypatch.setattr("huggingface_hub.snapshot_download", download)
    served = 1
    with pytest.raises(SystemExit, match="can't be downloaded: no route"):
        run_tool(monkeypatch, "fetch_smollm2.py", tmp_path / "model")
    assert not any(tmp_path.iterdir())
    served = 9
    run_tool(monkeypatch, "fetch_smollm2.py", tmp_path / "model")
    assert [path.name for path in tmp_path.iterdir()] == ["model"] and (tmp_path / "model/config.json").exists()


SMOLLM2 = "train configs/smollm2_135m_gsm8k.yaml learner.pipeline_model_parallel_size=1"


@pytest.mark.parametrize(
    "command",
    [
        "train configs/quickstart.yaml recipe=grpo optim.lr=2e-4 run.dir=runs/grpo --resume",
        "train configs/quickstart.yaml 'recipe={name: my_grpo, base: grpo, clip_high: 0.28, "
        "group_filter: both, aggregation: token_mean}'",
        f"{SMOLLM2} learner.tensor_model_parallel_size=3 learner.world_size=3",
        "eval configs/eval_paper.yaml model.path=runs/x run.dir=runs/x_eval",
        "study configs/study_minimal.yaml --scale smoke --report",
    ],
)
def test_the_first_readmes_commands_give_valid_configs(command, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("configs").symlink_to(TOOLS.parent / "configs")
    options = cli._parse(shlex.split(command))
    if options.command == "study":
        assert len(load_study(options.config, options.scale, options.overrides).rows) == 6
    else:
        assert load_config(options.config, options.overrides).run.steps


def test_functions_that_the_package_no_longer_calls(tmp_path, qwen2):
    from megarl.gpu_budget import of_fullest_stage, parameters
    from megarl.runlog import RunLog

    from megarl.data.columns import turns_of
    from megarl.models.family import architecture, read_hf_config

    turn = {"role": "user", "content": "1+1="}
    assert turns_of([turn]) == (turn,) and turns_of("1+1=") == ()
    arch = architecture(read_hf_config(str(qwen2)))
    assert of_fullest_stage(arch, 2).all < of_fullest_stage(arch, 1).all == parameters(arch).all
    log = type("Log", (RunLog,), {"__init__": lambda self: None, "stop_file": tmp_path / "STOP"})()
    assert not log.stop_requested
    log.stop_file.touch()
    assert log.stop_requested


def test_the_superseded_checks_of_the_learner_still_answer():
    from megarl.config import LearnerConfig, parse_config
    from megarl.learner.agreement import check_agreement
    from megarl.learner.mismatch_limits import MismatchError
    from megarl.learner.model import can_share_prompts, prefix_sharing

    config = parse_config({"model": {"path": "unused", "precision": "bf16"}, "data": {"train": "arithmetic"}})
    assert check_agreement(config, {"mismatch/mean": 0.09}) == {"mismatch/mean": 0.09}
    with pytest.raises(MismatchError, match="over the limit of 0.1"):
        check_agreement(config, {"mismatch/mean": 0.11})
    assert prefix_sharing(LearnerConfig(), "fp32", None) == "auto"
    assert not can_share_prompts(LearnerConfig(packing=False), "fp32")


def test_read_problems_yields_what_load_problems_returns():
    from megarl.config import DataConfig
    from megarl.data.loading import load_problems, read_problems

    data, origins = DataConfig(train="arithmetic", train_limit=5), {}
    loaded = load_problems(data, "train")
    assert [*read_problems(data, "train", True, True, {}, origins=origins)] == [*loaded] and len(loaded) == 5
    assert origins == loaded.origins
