"""What all sections of a configuration are: frozen, strictly typed, and without unknown keys."""

from os.path import expanduser
from typing import Annotated

from pydantic import AfterValidator, BaseModel, ConfigDict


class Section(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True, strict=True, allow_inf_nan=False)


def place(text: str) -> str:
    """Return the path with ~ expanded; refuse an empty one, such as an unset shell variable gives."""
    if not text.strip() or "\0" in text:
        raise ValueError("names no file or folder")
    return expanduser(text)


PathText = Annotated[str, AfterValidator(place)]
