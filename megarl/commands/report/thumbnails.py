"""Small copies of the samples' images, for a page that needs no other file."""

import io
from collections.abc import Iterable
from pathlib import Path

from megarl.types import Image, UserError, data_url

BYTES, MOST = 16_000_000, 4000  # of all thumbnails in a page, and their number
LARGE, SMALL, FEW = 512, 256, 300  # pixels of the longer side; up to FEW images get the large size


def thumbnails(images: Iterable[Image], remarks: list[str]) -> dict[str, str]:
    """Return digest -> data URL, for as many of the first images as fit. `remarks` gets a line about the others."""
    distinct = [*dict.fromkeys(images)]
    side, left = LARGE if len(distinct) <= FEW else SMALL, BYTES
    found, lost = dict[str, str](), list[str]()
    for image in distinct:
        if len(found) == MOST:
            break
        if (url := _thumbnail(image, side)) is None:
            lost.append(image.path)
        elif (left := left - len(url)) < 0:
            break
        else:
            found[image.digest] = url
    if lost:
        remarks.append(f"{len(lost)} images are missing or have changed since the run, such as {lost[0]}")
    if others := len(distinct) - len(found) - len(lost):
        remarks.append(f"{others} of {len(distinct)} images are shown by name only, to keep the page small")
    return found


def _thumbnail(image: Image, side: int) -> str | None:
    try:
        if not Path(image.path).is_file():
            return None
        pixels = image.open()
    except UserError, OSError:
        return None
    pixels.thumbnail((side, side))
    pixels.save(file := io.BytesIO(), "WEBP", quality=75, method=1)
    return data_url(file.getvalue())
