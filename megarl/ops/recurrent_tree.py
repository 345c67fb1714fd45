"""Run a recurrent kernel on packed sequences, or along the paths of a prefix tree (batches/recurrent_paths.py).

On a tree, a layer saves each token's inputs once, and the states that are handed over. The backward pass gathers each
call's paths again and repeats its forward pass.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol

import torch
from torch import Tensor

from megarl.ops.regather import add_rows

# As in flash-linear-attention: (*inputs, cu_seqlens, cu_seqlens_cpu, initial_state, output_final_state) -> (output,
# each sequence's final state or None).
Kernel = Callable[..., tuple[Tensor, Tensor | None]]
MAX_SCANS = 65535  # sequences times heads in a call: the kernels launch them along a short dimension of CUDA's grid


@dataclass(frozen=True)
class PathCall:
    """The N paths that one call of a kernel takes as packed sequences. All tensors but `ends` are on the device."""

    tokens: Tensor  # i64[K], the tree's slots along the paths
    cu_seqlens: Tensor  # i32[N + 1]
    ends: Tensor  # cu_seqlens on the host
    kept: Tensor  # i64[M], the places among `tokens` whose outputs are the tree's
    initial_states: Tensor | None  # i64[N], the number of each path's initial state; None: all start from zeros
    final_states: Tensor | None  # i64[2, F], the paths whose states are handed over, and those states' numbers


class Packing(Protocol):
    """A packed micro-batch, as learner/modules/packed.py has it."""

    cu_seqlens_q: Tensor  # i32[segments + 1], on the device
    ends: Tensor  # the same on the host
    prefix: Tensor | None  # None: it is no tree

    def path_calls(self, width: int | None) -> list[PathCall]: ...


def run_recurrent(
    kernel: Kernel,
    packed: Packing | None,
    streams: Sequence[Tensor],
    parameters: Sequence[Tensor] = (),
    width: int | None = None,
) -> Tensor:
    """Return kernel(*streams, *parameters) for streams [B, T, ...], in which each token sees its own context.

    Without `packed`, each row is a sequence. `width` is that of a convolution; None stands for a scan.
    """
    if width is None:
        kernel = partial(_in_parts, kernel, len(streams))
    if packed is None:
        return kernel(*streams, *parameters, cu_seqlens=None)[0]
    if packed.prefix is None:  # with the copy on the host, the kernels don't wait for the device
        return kernel(*streams, *parameters, cu_seqlens=packed.cu_seqlens_q, cu_seqlens_cpu=packed.ends)[0]
    calls = packed.path_calls(width)
    return _AlongPaths.apply(kernel, calls, len(streams), *(stream[0] for stream in streams), *parameters)[None]


def _in_parts(kernel: Kernel, streams: int, *inputs: Tensor, **options: Any) -> tuple[Tensor, Tensor | None]:
    """Call a scan, whose first inputs are `streams` [B, T, heads, ...], on as many sequences at a time as it takes."""
    ends = options.get("cu_seqlens_cpu")
    count = len(inputs[0]) if ends is None else len(ends) - 1
    most = MAX_SCANS // max(1, *(x.size(2) for x in inputs[:streams]))
    if count <= most:
        return kernel(*inputs, **options)
    outputs, states = [], []
    for first in range(0, count, most):
        last, of_part = min(first + most, count), dict(options)
        if ends is None:
            part = [x[first:last] for x in inputs[:streams]]
        else:
            start, end = int(ends[first]), int(ends[last])
            part = [x[:, start:end] for x in inputs[:streams]]
            of_part |= {name: options[name][first : last + 1] - start for name in ("cu_seqlens", "cu_seqlens_cpu")}
        if options.get("initial_state") is not None:
            of_part["initial_state"] = options["initial_state"][first:last]
        output, state = kernel(*part, *inputs[streams:], **of_part)
        outputs.append(output)
        states += [] if state is None else [state]
    return torch.cat(outputs, dim=0 if ends is None else 1), torch.cat(states) if states else None


class _AlongPaths(torch.autograd.Function):
    """Autograd would make a gradient of the whole tree's size for every call."""

    @staticmethod
    def forward(ctx: Any, kernel: Kernel, calls: list[PathCall], streams: int, *inputs: Tensor) -> Tensor:
        handovers = sum(len(call.final_states[1]) for call in calls if call.final_states is not None)
        output = states = None
        for call in calls:
            kept, handed = _run(kernel, call, *_arguments(call, inputs, streams, states))
            if output is None:
                output = kept.new_empty(len(inputs[0]), *kept.shape[1:])
            output.index_copy_(0, call.tokens[call.kept], kept)
            if call.final_states is not None and handed is not None:
                if states is None:
                    states = handed.new_empty(handovers, *handed.shape[1:])
                states.index_copy_(0, call.final_states[1], handed)
        ctx.kernel, ctx.calls, ctx.streams = kernel, calls, streams
        ctx.save_for_backward(states, *inputs)
        assert output is not None
        return output

    @staticmethod
    def backward(ctx: Any, grad_output: Tensor) -> tuple[Tensor | None, ...]:
        states, *inputs = ctx.saved_tensors
        sums = [x.new_zeros(x.shape, dtype=torch.promote_types(x.dtype, torch.float32)) for x in inputs]
        grad_states = None if states is None else torch.zeros_like(states)
        for call in reversed(ctx.calls):  # a state's gradient is complete before the call that computed it
            arguments, initial_state = _arguments(call, inputs, ctx.streams, states)
            leaves = [x.requires_grad_() for x in (*arguments, initial_state) if x is not None]
            with torch.enable_grad():
                kept, handed = _run(ctx.kernel, call, arguments, initial_state)
            outputs, grads = [kept], [grad_output[call.tokens[call.kept]]]
            if handed is not None and grad_states is not None:
                outputs.append(handed)
                grads.append(grad_states[call.final_states[1]])
            gradients = torch.autograd.grad(outputs, leaves, grads)
            del arguments, leaves, kept, handed, outputs, grads
            for place, total in enumerate(sums):
                if place < ctx.streams:
                    add_rows(total, call.tokens, gradients[place])
                else:
                    total += gradients[place]
            if initial_state is not None and grad_states is not None:
                add_rows(grad_states, call.initial_states, gradients[-1])
            del gradients
        return None, None, None, *sums


def _arguments(
    call: PathCall, inputs: Sequence[Tensor], streams: int, states: Tensor | None
) -> tuple[list[Tensor], Tensor | None]:
    """Return a call's streams and parameters, and the states that its paths start from."""
    arguments = [x.detach().index_select(0, call.tokens)[None] for x in inputs[:streams]]
    arguments += [x.detach() for x in inputs[streams:]]
    if call.initial_states is None or states is None:
        return arguments, None
    return arguments, states[call.initial_states]


def _run(
    kernel: Kernel, call: PathCall, arguments: list[Tensor], initial_state: Tensor | None
) -> tuple[Tensor, Tensor | None]:
    """Return the outputs that the tree keeps of a call, and the states that it hands over."""
    output, final_state = kernel(
        *arguments,
        initial_state=initial_state,
        output_final_state=call.final_states is not None,
        cu_seqlens=call.cu_seqlens,
        cu_seqlens_cpu=call.ends,
    )
    kept = output[0] if len(call.kept) == len(call.tokens) else output[0].index_select(0, call.kept)
    if call.final_states is None or final_state is None:
        return kept, None
    return kept, final_state.index_select(0, call.final_states[0])
