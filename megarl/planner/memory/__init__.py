"""GPU memory that learner and engines take, by plain arithmetic.

`budget` adds up what each use takes of the fullest GPU. `check_budget` refuses what can't work, counting only weights,
gradients and moments. `of_update` and `of_rollout` add estimates of activations and of NCCL's buffers, for
`megarl plan` and for warnings.
"""

from megarl.planner.memory.allowances import CACHED_SEQUENCES, ENGINE_GIB, PROCESS_GIB, RESERVE, SLEEPING_GIB, SPARE_GIB
from megarl.planner.memory.engine import drafter_gib
from megarl.planner.memory.estimate import budget
from megarl.planner.memory.nccl import communicators
from megarl.planner.memory.peaks import of_rollout, of_update
from megarl.planner.memory.record import KEPT, Budget
from megarl.planner.memory.refusals import check_budget, lacks_state_blocks

__all__ = [
    "CACHED_SEQUENCES",
    "ENGINE_GIB",
    "KEPT",
    "PROCESS_GIB",
    "RESERVE",
    "SLEEPING_GIB",
    "SPARE_GIB",
    "Budget",
    "budget",
    "check_budget",
    "communicators",
    "drafter_gib",
    "lacks_state_blocks",
    "of_rollout",
    "of_update",
]
