"""Run a model over micro-batches, forward only or forward and backward, with Megatron's schedule."""

from collections.abc import Callable, Iterator
from typing import Any, Literal

import torch
import torch.nn.functional as F
from megatron.core.pipeline_parallel import get_forward_backward_func
from megatron.core.tensor_parallel.mappings import gather_from_sequence_parallel_region
from megatron.core.utils import get_attr_wrapped_model
from torch import Tensor

from megarl.batch import Batch
from megarl.batches.packing import MicroBatch, context_parts
from megarl.learner.mesh import Mesh
from megarl.learner.modules.images import PassImages
from megarl.learner.modules.packed import PackedSequences
from megarl.learner.modules.routing import Routes, of_micro_batch, padding_mask, set_aux_loss_coeff
from megarl.ops.transfer import start_download, upload
from megarl.runtime.phases import report_progress

Outputs = tuple[Tensor, ...]  # per-token results of a forward pass, laid out as the micro-batch: [B, S] or [B, S, K]
Head = Callable[[Tensor, MicroBatch], Outputs]  # the model's output of a micro-batch -> Outputs
Loss = Callable[[Outputs, MicroBatch], Tensor]  # Outputs of a micro-batch -> the sum of its tokens' losses
KEPT_ON_DEVICE = 2  # values of each token; further ones could take gigabytes, and leave with each micro-batch


def run_pass(
    mesh: Mesh,
    chunks: list[Any],
    micros: list[MicroBatch],
    batch: Batch,
    head: Head,
    width: int,
    loss: Loss | Literal["in head"] | None = None,
    routes: Routes | None = None,
    images: PassImages | None = None,
) -> tuple[Tensor, float]:
    """Run `chunks`, this rank's part of a model, over the micro-batches with Megatron's schedule. Collective.

    Return (the first `width` values of each token in the head's outputs, f32[width, T] on the CPU, the loss summed over
    all ranks). The outputs are 0 on ranks that don't hold the last stage. With `loss` the pass also runs backward, and
    leaves the gradient in the model's main_grad. `routes` records the experts that the routers choose; routes in the
    batch are replayed. Nothing here waits for the device between micro-batches.

    With loss="in head", the head returns one more output: the loss of this context-parallel rank's tokens.
    """
    batch_outputs = _BatchOutputs(width, len(batch.tokens), mesh.device)
    total_loss = torch.zeros(1, dtype=torch.float64, device=mesh.device)
    has_aux_loss = loss is not None and chunks[0].config.router_aux_loss

    def forward_step(iterator: Iterator[MicroBatch], model: Any) -> tuple[Tensor, Callable[[Tensor], Any]]:
        """Run one model chunk on the next micro-batch; return (its output, the loss function for Megatron to call)."""
        micro = next(iterator)
        report_progress()
        cp_part, gather_parts = _context_parallel_part(mesh, micro)
        packed = _packed_sequences(micro, mesh.device)
        if packed and batch.routes is not None:
            packed.routes = upload(of_micro_batch(batch.routes, cp_part, mesh, model.config), mesh.device)
        padding = upload(padding_mask(cp_part, mesh, model.module).contiguous(), mesh.device) if has_aux_loss else None
        inputs = images.add_to(packed, micro, cp_part) if images and packed else cp_part.inputs
        # No positions: only learned position embeddings need them, and no model family has these.
        output = model(upload(inputs, mesh.device), None, None, packed_seq_params=packed, padding_mask=padding)
        if packed and routes:
            routes.keep(cp_part, packed)

        def loss_function(output: Tensor) -> tuple[Tensor, Tensor, dict[str, Any]]:
            """Apply the head and the loss to the last stage's output, and add both results to those of the pass.

            Return what Megatron expects: (the micro-batch's loss, a token count of 0, no metrics).
            """
            head_outputs = head(output, cp_part)
            per_token = head_outputs[:-1] if loss == "in head" else head_outputs
            outputs = tuple(gather_parts(values) for values in per_token)
            if callable(loss):
                micro_loss = loss(outputs, micro)
            elif loss == "in head":
                micro_loss = head_outputs[-1]
            else:
                micro_loss = outputs[0].sum() * 0
            batch_outputs.add(micro, outputs)
            total_loss.add_(micro_loss.detach())
            return micro_loss, torch.zeros((), dtype=torch.int, device=output.device), {}

        return output, loss_function

    if has_aux_loss:
        set_aux_loss_coeff(chunks[0].config, mesh, sum(int((micro.computed >= 0).sum()) for micro in micros))
    with torch.set_grad_enabled(loss is not None):
        get_forward_backward_func()(
            forward_step_func=forward_step,
            data_iterator=[iter(micros) for _ in chunks],
            model=chunks,
            num_microbatches=len(micros),
            seq_length=max(micro.inputs.numel() for micro in micros),
            micro_batch_size=1,
            forward_only=loss is None,
        )
    for chunk in chunks:  # a later pipeline stage would keep its last input, and that input's gradient
        get_attr_wrapped_model(chunk, "set_input_tensor")(None)
    # Count each token's loss once. In the head, each context-parallel rank has computed only its part of the loss.
    contributes_loss = mesh.tp_rank == 0 if loss == "in head" else mesh.reports
    return batch_outputs.on_host(), float(mesh.sum(total_loss.cpu() * contributes_loss))


class _BatchOutputs:
    """Collects the first `width` values of each token from the outputs of a pass's micro-batches."""

    def __init__(self, width: int, tokens: int, device: torch.device) -> None:
        self._width = width
        self._on_device = torch.zeros(min(width, KEPT_ON_DEVICE), tokens, device=device)
        self._downloads: list[tuple[Tensor, Tensor]] = []  # of a micro-batch: its tokens, and their further values

    def add(self, micro: MicroBatch, outputs: Outputs) -> None:
        device = self._on_device.device
        real_positions = (micro.token >= 0).flatten().nonzero().flatten()  # neither padding nor repeated
        tokens = micro.token.flatten()[real_positions]
        columns = torch.cat([values.detach().reshape(micro.token.numel(), -1).T for values in outputs])
        real_values = columns[: self._width].float()[:, upload(real_positions, device)]
        self._on_device.index_copy_(1, upload(tokens, device), real_values[:KEPT_ON_DEVICE])
        if self._width > KEPT_ON_DEVICE:
            self._downloads.append((tokens, start_download(real_values[KEPT_ON_DEVICE:])))

    def on_host(self) -> Tensor:
        """Wait for the device, and return f32[width, T]; 0 for the tokens of no micro-batch."""
        first_rows = self._on_device.cpu()
        if self._width <= KEPT_ON_DEVICE:
            return first_rows
        values = F.pad(first_rows, (0, 0, 0, self._width - KEPT_ON_DEVICE))
        for tokens, further_values in self._downloads:
            values[KEPT_ON_DEVICE:, tokens] = further_values
        return values


def _context_parallel_part(mesh: Mesh, micro: MicroBatch) -> tuple[MicroBatch, Callable[[Tensor], Tensor]]:
    """Return (this context-parallel rank's part of a micro-batch, a function that gathers all ranks' values to [1, S]).

    After the gather, every rank computes the loss of whole sequences, and the gradient flows back to the rank's part.
    Without context parallelism, the part is the whole micro-batch and the function is the identity.
    """
    if mesh.cp_size == 1:
        return micro, lambda values: values
    assert micro.cu_seqlens is not None
    parts = context_parts(micro.cu_seqlens, mesh.cp_size, is_tree=micro.prefix is not None)
    order = upload(parts.flatten().argsort(), mesh.device)

    def gather_parts(values: Tensor) -> Tensor:
        """All-gather per-token values over the context-parallel group; return them in the micro-batch's order."""
        gathered = gather_from_sequence_parallel_region(
            values.flatten(0, 1), tensor_parallel_output_grad=False, group=mesh.cp_group
        )
        return gathered[order].unsqueeze(0)

    return micro.part(parts[mesh.cp_rank]), gather_parts


def _packed_sequences(micro: MicroBatch, device: torch.device) -> PackedSequences | None:
    """Return the model's `packed_seq_params` for a packed micro-batch, or None for a padded one."""
    if micro.cu_seqlens is None:
        return None
    packed = PackedSequences.of(micro.cu_seqlens, micro.prefix, device)
    packed.token_ids = micro.inputs
    return packed
