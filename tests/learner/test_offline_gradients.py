"""On the same rows, DPO's loss and gradient are those of TRL's DPOTrainer, and a text's are those of transformers.

Each side reads and tokenises the rows itself. `make trl` installs TRL; `pytest -rP` shows the differences.
"""

import pytest
import torch
from layout_ranks import gradients_of
from preference_pairs import assistant, chat_model, pairs_in, user, write_rows
from test_trl_gradients import BOUND, difference, run_trl
from transformers import AutoModelForCausalLM, AutoTokenizer

from megarl.batch import build_demonstration_batch
from megarl.batches.pair_batch import build_pair_batch
from megarl.config import parse_config
from megarl.data.chat.tokenizer import policy_tokenizer
from megarl.data.sft.demonstrations import Demonstrations
from megarl.learner.learner import Learner
from megarl.learner.scatter import scatter
from megarl.loop.preferences import dpo_recipe, pair_logprobs
from megarl.models.family import read_hf_config
from megarl.recipes.published import SFT

LAYOUTS = ("texts", "whole texts", "messages", "whole conversations")
PAIRS, BETA = 6, 0.05


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    """A policy, and a reference that differs from it."""
    folder = tmp_path_factory.mktemp("models")
    return [str(chat_model(folder / str(seed), seed=seed)) for seed in range(2)]


@pytest.fixture(scope="module")
def by_trl(request, models, tmp_path_factory):
    shared = {"model": models[0], "reference": models[1], "beta": BETA}
    jobs = {layout: shared | {"rows": pairs_in(layout, PAIRS)} for layout in LAYOUTS}
    return run_trl(request, "trl_dpo.py", jobs, tmp_path_factory.mktemp("trl"))


def config_for(job, model, rows, tmp_path, data, **sections):
    data = {"train": write_rows(tmp_path / "rows.jsonl", rows), **data}
    values = {"run": {"job": job}, "model": model, "data": data, "schedule": {"prompts_per_step": len(rows)}}
    return parse_config(values | sections)


def dpo_update(mesh, config):
    """Return the loss, its gradient and the plan, by the calls of the training loop."""
    data = Demonstrations(config, policy_tokenizer(config.model))
    learner = Learner(config, dpo_recipe(config), read_hf_config(config.model.path), mesh)
    pairs = data.pairs(data.rows_of_step(0))
    reference = pair_logprobs(learner, build_pair_batch(pairs), reference=True)
    rank_batch = scatter(learner, build_pair_batch(pairs, reference.numpy()))
    (minibatch,) = learner.updates(rank_batch)
    *_, loss = learner.backward(minibatch)
    return loss, gradients_of(learner.policy, learner), rank_batch.plan, pairs


@pytest.mark.full
@pytest.mark.processes
@pytest.mark.parametrize("layout", LAYOUTS)
def test_dpo_has_the_loss_and_the_gradient_of_trl(mesh, models, by_trl, layout, tmp_path):
    model, data = {"path": models[0], "reference": models[1]}, {"chat_template": "texts" not in layout}
    sections = {"dpo": {"beta": BETA}, "learner": {"micro_batch_tokens": 300}}
    loss, gradients, plan, pairs = dpo_update(
        mesh, config_for("dpo", model, pairs_in(layout, PAIRS), tmp_path, data, **sections)
    )
    logged, expected = by_trl[layout]
    print(f"| {layout} | {loss:.6f} | {abs(loss / logged['loss'] - 1):.1e} | {difference(gradients, expected):.1e} |")
    assert abs(loss - 0.6931) > 0.01, "the margins are not 0"
    assert loss == pytest.approx(logged["loss"], rel=1e-5)
    assert difference(gradients, expected) < BOUND
    assert plan.unshared_tokens - plan.tokens == sum(pair.prompt_tokens - 1 for pair in pairs), "each prompt once"


@pytest.mark.slow
@pytest.mark.parametrize("share_prompts", [True, False])
def test_a_response_whose_turns_the_template_rewrites_counts_each_turn_as_it_was_generated(
    mesh, share_prompts, tmp_path
):
    folders = [str(chat_model(tmp_path / str(seed), template="qwen3", seed=seed)) for seed in range(2)]
    asked = [user("Is it late?")]
    chosen = [
        assistant("Yes.", reasoning_content="Due Monday."),
        user("Why?"),
        assistant("Snow.", reasoning_content="Ah."),
    ]
    rejected = [assistant("No.", reasoning_content="Guess.")]
    rows = [{"prompt": asked, "chosen": chosen, "rejected": rejected}]
    model, learner = {"path": folders[0], "reference": folders[1]}, {"share_prompts": share_prompts}
    loss, gradients, _, (pair,) = dpo_update(
        mesh, config_for("dpo", model, rows, tmp_path, {"chat_template": True}, learner=learner)
    )
    assert len(pair.chosen.contexts) == 2

    def logprob(model, response):
        total = 0
        for prompt, target in response.contexts:
            ids = torch.tensor([*prompt, *target])
            logits = model(ids[None]).logits[0, len(prompt) - 1 : -1]
            total = total + logits.log_softmax(-1).gather(1, ids[len(prompt) :, None]).sum()
        return total

    policy, reference = (AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float64) for folder in folders)
    ratios = [logprob(policy, response) - logprob(reference, response).detach() for response in pair]
    expected = -torch.nn.functional.logsigmoid(0.1 * (ratios[0] - ratios[1]))
    expected.backward()
    assert loss == pytest.approx(expected.item(), rel=1e-4)
    assert difference(gradients, {name: weight.grad for name, weight in policy.named_parameters()}) < BOUND


@pytest.mark.slow
@pytest.mark.parametrize("room", [None, 32])
def test_a_text_column_has_the_loss_and_the_gradient_of_transformers(mesh, models, room, tmp_path):
    texts = [f"Note {number}. " + "The ferry leaves at dawn. " * number for number in range(5)]
    data = {"max_sequence_tokens": room, "chat_template": True}
    config = config_for("sft", {"path": models[0]}, [{"text": text} for text in texts], tmp_path, data)
    learner = Learner(config, SFT, read_hf_config(models[0]), mesh)
    sequences = Demonstrations(config, policy_tokenizer(config.model)).at_step(0)
    (minibatch,) = learner.updates(scatter(learner, build_demonstration_batch(sequences)))
    *_, loss = learner.backward(minibatch)
    assert len(minibatch.micro_batches) == 1, "they are packed"

    tokenizer = AutoTokenizer.from_pretrained(models[0])
    model = AutoModelForCausalLM.from_pretrained(models[0], dtype=torch.float32)
    whole = [tokenizer(text + tokenizer.eos_token)["input_ids"] for text in texts]
    size, targets = room or 1000, sum(len(ids) - 1 for ids in whole)
    pieces = [torch.tensor([ids[start : start + size]]) for ids in whole for start in range(0, len(ids) - 1, size - 1)]
    expected = sum(model(piece, labels=piece, num_items_in_batch=targets).loss for piece in pieces)
    expected.backward()
    gradients = {name: weight.grad for name, weight in model.named_parameters()}
    differs = difference(gradients_of(learner.policy, learner), gradients)
    print(f"| {len(pieces)} pieces | {abs(loss / expected.item() - 1):.1e} | {differs:.1e} |")
    assert len(sequences) == len(pieces) and (len(pieces) > len(texts)) == bool(room)
    assert loss == pytest.approx(expected.item(), rel=1e-5) and differs < BOUND
