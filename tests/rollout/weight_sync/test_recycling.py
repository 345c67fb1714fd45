import torch

from megarl.rollout.weight_sync.recycling import RecycledMemory


def test_a_block_is_used_again_only_when_its_last_view_is_gone():
    memory, like = RecycledMemory(), torch.empty(6, 4, dtype=torch.bfloat16).t()
    first = memory.empty_like(like).fill_(3)
    assert (first.shape, first.stride(), first.dtype) == (like.shape, like.stride(), like.dtype)
    kept = first.detach()[1]
    del first
    second = memory.empty_like(like).fill_(5)
    assert (kept == 3).all()
    del kept
    assert (memory.empty_like(like) == 3).all() and (second == 5).all()
