"""What all sections of a configuration are: frozen, strictly typed, and without unknown keys.

A key must keep its value when a run or an evaluation is resumed, unless its type is marked as below. The mark of a
section holds for all of its keys.
"""

from collections.abc import Iterator
from os.path import expanduser
from typing import Annotated, Any, TypeVar, get_args

from pydantic import AfterValidator, BaseModel, ConfigDict

from megarl.runtime.storage.urls import NOT_LOCAL, URL, check_url

T = TypeVar("T")
Changeable = Annotated[T, "changeable"]  # may change when a run is resumed: it doesn't affect gradients
TrainingOnly = Annotated[T, "training only"]  # may change when an evaluation is resumed: it doesn't affect results
Runtime = Changeable[TrainingOnly[T]]  # both: where and how the work runs, and what it saves
OneTime = Runtime[Annotated[T, "one time"]]  # and it holds for one attempt: a resume doesn't keep it
Checkpointed = Annotated[T, "checkpointed"]  # a checkpoint's tensors depend on it, so a new stage must keep it too
Controlled = Annotated[T, "controlled"]  # the same in all runs of a study: one start, one test, one verifier
RunSetting = Annotated[Any, "run setting"]  # a value in a mapping whose keys are those of a run


class Section(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True, strict=True, allow_inf_nan=False)


def marked(section: type[BaseModel], mark: object, prefix: str = "", whole: bool = False) -> Iterator[str]:
    """Yield the dotted keys below `section` that have a mark, such as `Changeable`; if `whole`, all of them."""
    for name, field in section.model_fields.items():
        if has_mark := whole or all(part in field.metadata for part in get_args(mark)[1:]):
            yield prefix + name
        for kind in (field.annotation, *get_args(field.annotation)):
            if isinstance(kind, type) and issubclass(kind, BaseModel):
                yield from marked(kind, mark, f"{prefix}{name}.", has_mark)


def data_source(text: str, key: str = "a data source") -> str:
    """Return a path or a URL with ~ expanded; refuse an empty one, such as an unset shell variable gives."""
    if not text.strip() or "\0" in text:
        raise ValueError("names no file or folder")
    if URL.match(text):
        check_url(text, key)
    return expanduser(text)


def place(text: str) -> str:
    """Return a local path with ~ expanded."""
    path = data_source(text, "a path")
    if URL.match(path):
        raise ValueError(NOT_LOCAL)
    return path


PathText = Annotated[str, AfterValidator(place)]
