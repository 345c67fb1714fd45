"""The images of a batch as tokens of their own, so that packing and prefix trees need know nothing of images.

The embeddings of a batch's distinct images are numbered from 0. Where embedding r goes, the model reads the token
-1 - r. Two contexts then read the same tokens only if they see the same images.
"""

from dataclasses import replace
from functools import cached_property

import torch
import torch.nn.functional as F
from torch import Tensor

from megarl.batch import Batch
from megarl.batches.prefix_tree import before
from megarl.data.chat.image_processor import ImageProcessor, Patches
from megarl.types import Image


class ImageTokens:
    """`batch` reads the images' own tokens in the given sequences."""

    def __init__(self, processor: ImageProcessor, batch: Batch, sequences: list[int]) -> None:
        assert batch.images is not None
        self._processor, read, firsts, count = processor, batch.read.clone(), dict[Image, int](), 0
        for sequence in sequences:
            own = read[batch.cu_seqlens[sequence] : batch.cu_seqlens[sequence + 1]]
            images = batch.images[sequence]
            for image, places in zip(images, processor.places(own.numpy(), images), strict=True):
                if image not in firsts:
                    firsts[image], count = count, count + len(places)
                own[places] = -1 - firsts[image] - torch.arange(len(places))
        self.batch = replace(batch, inputs=read)
        self.images = list(firsts)
        self.firsts = torch.tensor([*firsts.values(), count])  # i64[images + 1], the first embedding of each

    def positions(self, inputs: Tensor, cu_seqlens: Tensor, prefix: Tensor | None) -> Tensor:
        """Return i64[S, 3]: the time, row and column of each token of a packed micro-batch, for M-RoPE.

        An image's tokens all start from the position of its first. The next token is as far on as its longer side.
        """
        offsets, steps = (table[(-inputs).clamp(min=0)] for table in self._grids)
        ends, passed = cu_seqlens.long(), F.pad(steps.cumsum(0), (1, 0))
        first = passed[ends[:-1]] - (0 if prefix is None else before(passed[ends].diff(), prefix))
        return (passed[:-1] - first.repeat_interleave(ends.diff()))[:, None] + offsets

    @cached_property
    def _grids(self) -> tuple[Tensor, Tensor]:
        """For a token of text, then each embedding: i64[1 + N, 3], its offsets; i64[1 + N], the step behind it."""
        assert isinstance(self._processor, Patches)
        offsets, steps = [torch.zeros(1, 3, dtype=torch.int64)], [torch.ones(1, dtype=torch.int64)]
        for rows, columns in map(self._processor.grid, self.images):
            offsets.append(torch.cartesian_prod(*map(torch.arange, (1, rows, columns))))
            steps.append(F.pad(torch.tensor([max(rows, columns)]), (rows * columns - 1, 0)))
        return torch.cat(offsets), torch.cat(steps)
