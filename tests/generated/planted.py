"""A hook for the processes of a run, which plants the fault that PLANTED_FAULT names in its ranks."""

import os

VARIABLE = "PLANTED_FAULT"


def no_load():
    from megarl.learner.checkpoints.checkpoint import CheckpointStore

    CheckpointStore.load = lambda *_: {}


def no_adam_step():
    from megarl.learner.checkpoints import optimizer_checkpoint

    optimizer_checkpoint._stored_step = lambda _: 0


def rounded_masters():
    from megarl.learner.checkpoints import optimizer_checkpoint

    restore = optimizer_checkpoint._set
    optimizer_checkpoint._set = lambda part, param, state: restore(
        part, param, state | {"param": state["param"].bfloat16().float()}
    )


def _change_loss(change):
    from megarl.learner import heads

    loss = heads.policy_loss
    heads.policy_loss = lambda *given: change(loss(*given))


def wrong_sign():
    _change_loss(lambda loss: -loss)


def doubled_loss():
    _change_loss(lambda loss: 2 * loss)


def equal_shares():
    from megarl.data import mixture

    quotas = mixture.quotas
    mixture.quotas = lambda count, shares: quotas(count, [1.0] * len(shares))


def no_retirement():
    from megarl.rollout.callbacks import RunControl

    RunControl.retire = lambda *_: None


if __name__ == "hook" and "RANK" in os.environ and not os.environ.get("MEGARL_PROCESS"):
    globals()[os.environ[VARIABLE]]()
