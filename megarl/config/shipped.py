"""The configs and the model that come with megarl, which can be named from any folder."""

import shutil
from pathlib import Path

from megarl.runtime.messages.spelling import did_you_mean
from megarl.types import UserError

PACKAGE = Path(__file__).parents[1]
CONFIGS = {file.stem: file for file in sorted(PACKAGE.glob("configs/*.yaml"))}
BUILT_IN = "built-in"  # model.path of the quick start
BUILT_IN_MODEL = PACKAGE / "data/base_model"


def find_config(path: str | Path) -> Path:
    """Return the path of a config file, or of megarl's own config of that name, e.g. quickstart. Raises UserError."""
    path = Path(path)
    if path.is_file():
        return path
    if str(path) in CONFIGS:
        return CONFIGS[str(path)]
    names = ", ".join(CONFIGS)
    raise UserError(
        f"config file {path} does not exist{did_you_mean(path.stem, CONFIGS)}; the built-in configs are {names}, and "
        "`megarl init "
        "NAME` copies one here"
    )


def built_in_name(path: str | Path) -> str | None:
    """Return the name of the built-in config that a name or path stands for; None for any other file."""
    file = find_config(Path(path).expanduser()).resolve()
    return next((name for name, built_in in CONFIGS.items() if built_in.resolve() == file), None)


def copy_config(name: str) -> Path:
    """Copy one of megarl's configs into the working folder. Raises UserError."""
    if name not in CONFIGS:
        raise UserError(f"{name} is not a built-in config: {', '.join(CONFIGS)}")
    copy = Path(CONFIGS[name].name)
    if copy.exists() or copy.is_symlink():
        raise UserError(f"{copy} already exists; move it away, or edit and use it")
    shutil.copyfile(CONFIGS[name], copy)
    return copy
