"""Faults that are planted in the package fail generated configs, as differences from the oracle."""

import pytest

from generated import planted, properties
from generated.cases import Case
from generated.factors import FACTORS
from generated.trial import Trial, Violation

pytestmark = [pytest.mark.processes, pytest.mark.full]

STALE, MOE = "precision=bf16,staleness=drain", "precision=bf16,family=qwen3_moe"
PLANTS = [  # the fault, the case's levels, and how the violation begins
    ("no_load", STALE, "resume: step 3: "),
    ("no_load", f"{STALE},checkpoint_format=per_rank", "resume: step 3: "),
    ("no_adam_step", STALE, "resume: step 3: the policy's master weights"),
    ("rounded_masters", STALE, "resume: step 3: the policy's master weights"),
    ("wrong_sign", MOE, "oracle: step 1: "),
    ("doubled_loss", MOE, "oracle: step 1: optim/grad_norm is"),
    ("equal_shares", "tasks=several", "oracle: step 1: a has 2 of 4 prompts, for a share of 0.75"),
    ("equal_shares", "data=mixture", "oracle: step 1: data/train.jsonl has 2 of 4 prompts, for a share of 0.75"),
    ("no_retirement", "callbacks=own,data=in_order", "oracle: step 4: it has sampled"),
]


class StoppedInStep2(Trial):
    def _failpoint(self, whole, phase):
        return "rank 0 update 2"


@pytest.mark.parametrize(("fault", "levels", "line"), PLANTS, ids=[f"{fault} {levels}" for fault, levels, _ in PLANTS])
def test_a_planted_fault_fails_its_case(fault, levels, line, tmp_path, monkeypatch):
    monkeypatch.setenv("MEGARL_TEST_HOOK", planted.__file__)
    monkeypatch.setenv(planted.VARIABLE, fault)
    case = Case.parse(f"{levels},interruption=SIGTERM_in_update")
    variants = {factor: FACTORS[factor][level][0] for factor, level in case.levels.items()}
    variants["precision"] = FACTORS["precision"][case.levels["precision"]][-1]  # with a choice of experts
    monkeypatch.setattr(properties, "sees_each_prompt_once_an_epoch", lambda *_: ())  # it notices some shares, too
    trial = StoppedInStep2(case, tmp_path / "case", tmp_path, variants)
    with pytest.raises(Violation) as caught:
        trial.run()
    assert str(caught.value).startswith(line)
