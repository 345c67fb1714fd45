"""A run's folder is no more readable than its inputs, and its records hold no secret of its config."""

import stat
from collections.abc import Iterator
from contextlib import suppress
from itertools import chain
from pathlib import Path

from megarl.config import Config, dump_config, yaml12
from megarl.config.shipped import CONFIGS
from megarl.data.readers.downloads import stand_ins
from megarl.models.storage.hub import HUB_ID, is_hub_id, private_mark
from megarl.run.data_files import paths_of, sources_by_split
from megarl.run.fingerprints import code_files
from megarl.runtime.files import write_whole, writing
from megarl.runtime.messages.recorded_secrets import with_placeholders
from megarl.runtime.storage.outputs import is_own
from megarl.runtime.storage.private_inputs import closed_bits, count_as_input, private_among
from megarl.runtime.storage.records import CONFIG, CONFIG_BESIDE, SIGNATURES
from megarl.runtime.storage.urls import URL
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
    inputs = [path for path in _inputs(config, config_file) if path not in CONFIGS.values()]
    count_as_input(*inputs)
    private = {path: status for path, status in private_among(inputs).items() if not folder.is_relative_to(path)}
    if not private:
        return
    with writing(folder, "or name another folder"):
        folder.mkdir(parents=True, exist_ok=True)
    status = folder.stat()
    closed = closed_bits(private, folder, status.st_gid)
    if not status.st_mode & closed:
        return
    if not status.st_mode & stat.S_ISVTX:  # which marks a folder of all users
        with suppress(OSError):
            return folder.chmod(stat.S_IMODE(status.st_mode) & ~closed)
    raise UserError(
        f"{min(private)} is private, but {folder} can't be closed to other users; name a new folder of your own, or "
        "make that input readable to all"
    )


def _inputs(config: Config, config_file: str | Path | None) -> Iterator[Path]:
    """Yield the files and folders that the results are made from. Some are names that no file has."""
    model = config.model
    names = config_file, model.path, model.base, model.adapter, model.reference, config.run.init_from
    for name in map(str, filter(None, names)):
        yield from [Path(name).expanduser(), *Path(name).glob("*.safetensors")]
        if is_hub_id(name):
            yield private_mark(name, "model")
    yield from code_files(config).values()
    for source in chain(*sources_by_split(config).values()):
        if URL.match(source):
            yield from stand_ins(source)
        elif HUB_ID.fullmatch(source):
            yield private_mark(source, "dataset")
        yield from paths_of(source)
