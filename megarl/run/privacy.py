"""A run's folder is no more readable than its inputs, and its records hold no secret of its config."""

import glob
import os
import stat
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from megarl.config import Config, dump_config, yaml12
from megarl.config.shipped import CONFIGS, PACKAGE
from megarl.data.readers.downloads import cache_folder, is_downloaded
from megarl.run.fingerprints import code_files
from megarl.runtime.files import write_whole, writing
from megarl.runtime.messages.recorded_secrets import with_placeholders
from megarl.runtime.storage.outputs import is_own
from megarl.runtime.storage.records import CONFIG, CONFIG_BESIDE, SIGNATURES
from megarl.types import UserError


def config_record(config: Config) -> str:
    """Return the text of a run's config.yaml."""
    _, variables = with_placeholders(config.model_dump(mode="json"))
    return _without_secrets(dump_config(config)) if variables else dump_config(config)


def remove_secrets(folder: Path) -> None:
    """Put placeholders into the other configs in a run's folder, into which someone may have written a secret."""
    record = {file.read_text(encoding="utf-8", errors="replace") for file in folder.glob(CONFIG)}
    for name in (CONFIG, CONFIG_BESIDE):
        for file in [*folder.glob(f"history/*/{name}"), *folder.glob(f"evaluations/*/{name}")]:
            with suppress(yaml12.InvalidYAML, UnicodeDecodeError):
                text = file.read_text(encoding="utf-8")
                is_record = file.parents[1].name == "history" or is_own(file, SIGNATURES[CONFIG])
                if is_record and text not in record and (clean := _without_secrets(text)) != text:
                    write_whole(file, clean)


def _without_secrets(text: str) -> str:
    values, variables = with_placeholders(yaml12.load(text))
    return yaml12.dump(values) if variables else text


def keep_private(folder: Path, config: Config, config_file: str | Path | None = None) -> None:
    """Close the folder to its group and to others, if they can't read one of the inputs. Raises UserError."""
    folder = folder.resolve()
    inputs = {path.resolve() for path in _inputs(config, config_file) if os.path.exists(path)}
    public = {file.resolve() for file in CONFIGS.values()}
    public |= {path for path in inputs if path.is_relative_to(PACKAGE.resolve()) or "/models--" in str(path)}  # hub's
    paths = {step for path in inputs - public for step in (path, *path.parents)} - {folder, *folder.parents}
    private = {path: path.stat() for path in paths if not _permits(path.stat().st_mode, stat.S_IROTH)}
    if not private:
        return
    with writing(folder, "or name another folder"):
        folder.mkdir(parents=True, exist_ok=True)
    status, closed = folder.stat(), stat.S_IRWXO
    if not all(_permits(of.st_mode, stat.S_IRGRP) and of.st_gid == status.st_gid for of in private.values()):
        closed |= stat.S_IRWXG
    if not status.st_mode & closed:
        return
    if not status.st_mode & stat.S_ISVTX:  # which marks a folder of all users
        with suppress(OSError):
            return folder.chmod(stat.S_IMODE(status.st_mode) & ~closed)
    raise UserError(
        f"{min(private)} is private, but {folder} can't be closed to other users; name a new folder of your own, or "
        "make that input readable to all"
    )


def _permits(mode: int, read_bit: int) -> bool:
    """Return whether these users may read a file, or pass through a folder."""
    return bool(mode & (read_bit >> 2 if stat.S_ISDIR(mode) else read_bit))


def _inputs(config: Config, config_file: str | Path | None) -> Iterator[Path]:
    """Yield the files and folders that the results are made from. Some are names that no file has."""
    model = config.model
    names = config_file, model.path, model.base, model.adapter, model.reference, config.run.init_from
    for name in map(str, filter(None, names)):
        yield from [Path(name).expanduser(), *Path(name).glob("*.safetensors")]
    yield from code_files(config).values()
    for task in config.of_tasks.values():
        data = task.data
        sources = [data.train] if isinstance(data.train, str) else [*data.train]
        for source in filter(None, [*sources, data.validation, *(eval_set.source for eval_set in data.eval_sets)]):
            if is_downloaded(source) and not source.startswith(("http", "hf:")):  # a bucket is private, as this is
                yield cache_folder()
            for match in [source, *glob.glob(source, recursive=True)]:
                if os.path.exists(match):
                    yield from [Path(match), *Path(match).rglob("*")]
