"""Compare a GPU's kernels with plain torch in float32, forward and backward, at a model's own head sizes.

Nothing here is collective, so a failure on one rank leaves no other waiting. safe_kernels.py acts on the results.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch
import torch.nn.functional as F
from megatron.core.transformer.enums import AttnMaskType
from torch import Tensor

from megarl.batches.packing import segment_positions
from megarl.batches.prefix_tree import paths
from megarl.learner.mesh import Mesh
from megarl.learner.modules.layers import RotaryAttention, exchanged_heads
from megarl.learner.modules.packed import PackedSequences
from megarl.learner.modules.shared_prompts import attend_locally
from megarl.models.layouts import AttentionShape
from megarl.ops.epilogue import policy_epilogue
from megarl.ops.linear import linear_logprob
from megarl.ops.linear_loss import linear_loss
from megarl.ops.rules import Rule
from megarl.ops.sparse_attention import sparse_attention
from megarl.runtime.libraries.patches import patched
from megarl.runtime.messages.error_text import typed_line

Errors = list[tuple[str, float]]  # the name of an output or a gradient, and the largest error of any token

# (tokens, the segment that they continue). Behind the short root, one key too many or too few changes much. The long
# one crosses the kernels' tiles, and has enough branches for several calls.
SEGMENTS = ((133, -1), (2, -1), (3, 0), (4, 1), (1, 1), (37, 0), (5, 2), (2, 6), (9, 2), *[(4, 0)] * 3)
TOLERANCE = 0.05  # of a token's values: over ten roundings to bf16, while a mask that is off by one key gives 0.3
RECURRENT_TOLERANCE = 0.15  # these kernels also round their states, and the decay's gradient is a difference of sums
_LONGEST_WINDOW = 4096  # that the inputs exceed; the reference keeps a whole matrix of scores
_LOSS_TOKENS, _LOSS_FEATURES = 24, 64
# Of sequences that end within a chunk. One is shorter than a convolution. One is long, because these kernels keep the
# tile sizes that were fastest in their first call.
_RECURRENT_SEGMENTS = ((133, -1), (2, -1), (2050, -1))
# Two states are handed over in a row, within chunks. The second root is repeated, and some contexts span three segments
# within a convolution.
_RECURRENT_TREE = ((300, -1), (1, 0), (2, 1), (290, 1), (70, 3), (3, 3), (40, 0), (2, -1), (1, 7), (5, 7))


def fault_of(compare: Callable[[], Errors], shares: list[float], tolerance: float = TOLERANCE) -> str | None:
    """Run a comparison; return what is wrong with the kernel, or None. A pass adds error / limit to `shares`."""
    try:
        with torch.enable_grad():
            errors = compare()
    except torch.OutOfMemoryError:
        raise
    except Exception as error:
        return f"it raises {typed_line(error):.200}"
    for name, size in errors:
        if not size <= tolerance:
            return f"its {name} differs from torch's in fp32 by {size:.0%}"
    shares.append(max(size for _, size in errors) / tolerance)
    return None


def attention_errors(attention: Any, shape: AttentionShape, layout: str, mesh: Mesh) -> Errors:
    """Compare a layer's attention kernel on a micro-batch whose `layout` is tree, packed or padded.

    This overwrites the layer's sinks, so call it before the weights are loaded.
    """
    core, device = attention.core_attention, mesh.device
    lengths, prefix = torch.tensor(SEGMENTS).T.contiguous()
    if shape.window and shape.window <= _LONGEST_WINDOW:
        lengths[0] += shape.window
    if layout == "padded":
        lengths = lengths[[0, 0]]
    if layout != "tree":
        prefix = torch.full_like(lengths, -1)
    ends = F.pad(lengths.cumsum(0), (1, 0))
    packed = (
        None if layout == "padded" else PackedSequences.of(ends.int(), prefix if layout == "tree" else None, device)
    )

    heads, groups = (max(count // mesh.tp_size, 1) for count in (shape.num_attention_heads, shape.num_query_groups))
    heads, groups = (exchanged_heads(count, heads, mesh.cp_size)[0] for count in (heads, groups))
    scale = getattr(attention, "softmax_scale", None) or core.config.softmax_scale  # MLA has its own
    random = partial(torch.randn, generator=torch.Generator().manual_seed(0))
    query, key, value, noise = (random(int(ends[-1]), n, shape.head_dim) for n in (heads, groups, groups, heads))
    query /= scale * shape.head_dim**0.5  # scores of variance 1, whatever the model's scale
    inputs = {"query": query, "key": key, "value": value}
    inputs = {name: x.to(core.config.params_dtype).to(device).requires_grad_() for name, x in inputs.items()}
    noise = noise.to(device) / 8
    if core.softmax_offset is not None:
        core.softmax_offset.data.copy_(random(len(core.softmax_offset)).to(core.softmax_offset.dtype))
        inputs["sink"] = core.softmax_offset

    with _attention_kernel(core, heads, shape.head_dim, packed) as attend:
        output = attend(inputs["query"], inputs["key"], inputs["value"]).view(noise.shape)
        gradients = torch.autograd.grad(_squares(output, noise), [*inputs.values()])
    hidden_keys = _hidden_keys(ends, prefix, shape.window).to(device)
    expected = _plain_attention([*inputs.values()], hidden_keys, scale, noise)
    return _errors(inputs, (output, *gradients), expected)


@contextmanager
def _attention_kernel(
    core: Any, heads: int, head_dim: int, packed: PackedSequences | None
) -> Iterator[Callable[..., Tensor]]:
    """Provide what a layer computes between the exchanges of context parallelism. Without `packed`, on two rows."""

    def attend(query: Tensor, key: Tensor, value: Tensor) -> Tensor:
        if packed is None:
            rows = [x.unflatten(0, (2, -1)).transpose(0, 1).contiguous() for x in (query, key, value)]
            if isinstance(core, RotaryAttention):
                return core.attend_padded(*rows).transpose(0, 1).contiguous()
            output = core(*rows, None, attn_mask_type=AttnMaskType.causal, packed_seq_params=None)
            return output.transpose(0, 1).contiguous()
        if isinstance(core, RotaryAttention):
            sinks = None if core.softmax_offset is None else core.softmax_offset[:heads]
            return core.attend_locally(query, key, value, packed, sinks=sinks)
        return attend_locally(core, query, key, value, packed)

    with ExitStack() as held:
        if not isinstance(core, RotaryAttention):  # Megatron pads MLA's values to the size of its keys
            held.enter_context(patched(core, "DotProductAttention.hidden_size_per_attention_head_v", head_dim))
            if core.config.attention_backend.name != "unfused":
                held.enter_context(core.unfused_attention.register_forward_pre_hook(_refuse))
        yield attend


def _refuse(*_: Any) -> None:
    raise NotImplementedError("Transformer Engine has no fused kernel for its mask")


def _hidden_keys(ends: Tensor, prefix: Tensor, window: int | None) -> Tensor:
    """Return bool[T, T]: which keys each query of a prefix tree doesn't see."""
    positions = segment_positions(ends, prefix).int()
    in_context = torch.zeros(len(positions), len(positions), dtype=torch.bool)
    for segment in range(len(prefix)):
        in_context[ends[segment] : ends[segment + 1], paths(ends, prefix, torch.tensor([segment]))] = True
    distance = positions[:, None] - positions
    return ~in_context | (distance < 0) | (distance >= (window or len(positions)))


def _plain_attention(inputs: list[Tensor], hidden_keys: Tensor, scale: float, noise: Tensor) -> list[Tensor]:
    """Return attention's output and the gradients of query, key, value and any sinks. One head's scores at a time."""
    leaves = [x.detach().float().requires_grad_() for x in inputs]
    query, key, value, *sinks = leaves
    outputs = []
    for head in range(query.size(1)):
        group = head * key.size(1) // query.size(1)
        scores = (scale * query[:, head] @ key[:, group].T).masked_fill(hidden_keys, -torch.inf)
        if sinks:
            scores = torch.cat([scores, sinks[0][head].expand(len(scores), 1)], dim=1)
        output = scores.softmax(1)[:, : len(key)] @ value[:, group]
        _squares(output, noise[:, head]).backward()
        outputs.append(output.detach())
    return [torch.stack(outputs, dim=1), *(leaf.grad for leaf in leaves if leaf.grad is not None)]


def loss_errors(
    columns: int, rule: Rule, soft_cap: float | None, temperature: float, dtype: torch.dtype, device: torch.device
) -> Errors:
    """Compare both heads on a shard of the vocabulary that has so many `columns`, and the fused per-token loss."""
    generator = torch.Generator().manual_seed(0)
    random = partial(torch.randn, generator=generator)
    targets = torch.randint(columns, (_LOSS_TOKENS,), generator=generator)
    weight = random(columns, _LOSS_FEATURES) * 3 * temperature / _LOSS_FEATURES**0.5
    inputs = {"hidden state": random(_LOSS_TOKENS, _LOSS_FEATURES).to(dtype), "weight": weight.to(dtype)}
    options: dict[str, Any] = {"temperature": temperature, "soft_cap": soft_cap}

    def total(logprobs: Tensor, entropy: Tensor, *_: Any) -> Tensor:
        return (logprobs + entropy).sum()

    def head(is_fused: bool, hidden: Tensor, weight: Tensor) -> tuple[Tensor, Tensor]:
        if hidden.is_cpu:
            logits = hidden @ weight.T
            logits = soft_cap * (logits / soft_cap).tanh() if soft_cap else logits
            distribution = torch.distributions.Categorical(logits=logits / temperature)
            outputs = distribution.log_prob(targets), distribution.entropy()
        elif is_fused:
            *fused_outputs, loss = linear_loss(hidden, weight, targets.to(device), total, **options)
            return torch.stack(fused_outputs, dim=1), loss
        else:
            outputs = linear_logprob(hidden, weight, targets.to(device), **options)
        return torch.stack(outputs, dim=1), total(*outputs)

    constants = random(3, _LOSS_TOKENS)
    per_token = {"log-prob": -random(_LOSS_TOKENS).exp(), "log-ratio": random(_LOSS_TOKENS) / 3}

    def epilogue(logprobs: Tensor, log_ratio: Tensor) -> tuple[Tensor, Tensor]:
        advantages, weights, entropy = constants.to(logprobs.device)
        losses = policy_epilogue(rule, logprobs, log_ratio, advantages, weights, entropy=entropy, ref_logprobs=-entropy)
        return losses, losses.sum()

    errors = _against_the_host(epilogue, per_token, device)
    for is_fused in (True, False):
        errors += _against_the_host(partial(head, is_fused), inputs, device)
    return errors


def recurrent_errors(mixer: Any, layout: str, device: torch.device) -> Errors:
    """Compare the kernels of a recurrent layer on a micro-batch whose `layout` is tree, packed or padded.

    The layer's functions run them on a GPU, and plain torch on the host.
    """
    random = partial(torch.randn, generator=torch.Generator().manual_seed(0))
    lengths, prefix = torch.tensor(_RECURRENT_TREE if layout == "tree" else _RECURRENT_SEGMENTS).T.contiguous()
    ends = F.pad(lengths.cumsum(0), (1, 0)).int()

    def with_loss(kernel: Callable[..., Tensor], *tensors: Tensor) -> tuple[Tensor, Tensor]:
        packed = PackedSequences.of(ends, prefix if layout == "tree" else None, tensors[0].device)
        output = kernel(None if layout == "padded" else packed, *tensors)
        direction = torch.randn(output.shape, generator=torch.Generator().manual_seed(1))
        return output, (output.float() * direction.to(output.device)).sum()

    errors = []
    for name, (kernel, inputs) in mixer.kernel_trials(int(ends[-1]), random).items():
        of_kernel = _against_the_host(partial(with_loss, kernel), inputs, device)
        errors += [(f"{name}'s {quantity}", size) for quantity, size in of_kernel]
    return errors


def sparse_errors(shape: AttentionShape, most_keys: int, mesh: Mesh) -> Errors:
    """Compare sparse attention on lists of random keys: the shortest, the longest, and some that end within a tile."""
    generator = torch.Generator().manual_seed(0)
    heads, groups = (max(count // mesh.tp_size, 1) for count in (shape.num_attention_heads, shape.num_query_groups))
    counts = torch.tensor([1, 2, 15, 17, 65, most_keys - 1, most_keys, most_keys]).clamp(1, most_keys).int()
    listed = torch.rand(len(counts), 2 * most_keys, generator=generator).argsort()[:, :most_keys].int()
    sizes = {"query": (len(counts), heads), "key": (2 * most_keys, groups), "value": (2 * most_keys, groups)}
    inputs = {name: torch.randn(*size, shape.head_dim, generator=generator).bfloat16() for name, size in sizes.items()}
    direction = torch.randn(inputs["query"].shape, generator=generator)

    def attend(query: Tensor, key: Tensor, value: Tensor) -> tuple[Tensor, Tensor]:
        lists = listed.to(query.device), counts.to(query.device)
        output = sparse_attention(query, key, value, *lists, shape.head_dim**-0.5)
        return output, (output.float() * direction.to(query.device)).sum()

    return _against_the_host(attend, inputs, mesh.device)


def _against_the_host(
    function: Callable[..., tuple[Tensor, Tensor]], inputs: dict[str, Tensor], device: torch.device
) -> Errors:
    """Run a function that returns (its output, a loss) on the device, and on the host in float32."""
    results = []
    for tensors in ([x.to(device) for x in inputs.values()], [x.float() for x in inputs.values()]):
        leaves = [x.detach().requires_grad_() for x in tensors]
        output, loss = function(*leaves)
        results.append((output, *torch.autograd.grad(loss, leaves)))
    return _errors(inputs, *results)


def _squares(output: Tensor, noise: Tensor) -> Tensor:
    """Return a loss in which the terms of a sink's gradient don't cancel."""
    return (output.float() + noise).square().sum()


def _errors(inputs: dict[str, Tensor], computed: Sequence[Tensor], expected: Sequence[Tensor]) -> Errors:
    names = ["output", *(f"{name} gradient" for name in inputs)]
    return [(name, _largest_error(*pair)) for name, *pair in zip(names, computed, expected, strict=True)]


def _largest_error(computed: Tensor, expected: Tensor) -> float:
    """Of any token, relative to its own norm plus the mean norm."""
    computed, expected = (x.detach().cpu().double().reshape(len(x), -1) for x in (computed, expected))
    norms = expected.norm(dim=1)
    return float(((computed - expected).norm(dim=1) / (norms + norms.mean() + 1e-30)).max())
