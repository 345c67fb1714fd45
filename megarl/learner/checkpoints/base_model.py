"""Find the model that a checkpoint of adapters belongs to, by the records of the run that wrote it."""

from pathlib import Path

from megarl.config import LoraConfig
from megarl.config.load import read_yaml
from megarl.config.shipped import BUILT_IN, BUILT_IN_MODEL
from megarl.models.storage.hub import download, is_hub_id, is_read
from megarl.run.fingerprints import has_same_adapter
from megarl.runtime.files import fingerprint, read_json
from megarl.runtime.storage.formats.configs import migrate_config
from megarl.types import UserError


def base_of(checkpoint: Path, given: Path | None = None) -> tuple[Path, LoraConfig, Path | None, str]:
    """Return the base model's folder, `given` or else the run's; the adapters' settings; any initial adapter; and how
    its merge was rounded.

    Raises UserError unless the folder has the weights that the run was trained on.
    """
    records = ("config.yaml", "inputs.json")
    above = checkpoint.resolve().parents
    run = next((folder for folder in above if all((folder / name).is_file() for name in records)), None)
    if run is None:
        raise UserError(
            f"{checkpoint} holds only adapters (learner.lora), and needs its run's {' and '.join(records)}; put it "
            "back into its run folder"
        )
    # As data: a config may name code, which isn't needed.
    values = migrate_config(read_yaml(run / "config.yaml", "a run's config"))
    record = read_json(run / "inputs.json")
    try:
        path, lora = values["model"]["path"], LoraConfig(**values["learner"]["lora"])
        initial, path = (None, path) if has_same_adapter(None, record) else (path, values["model"]["base"])
        base = given or (BUILT_IN_MODEL if path == BUILT_IN else Path(path))
        hub_id = given is None and is_hub_id(path)
    except KeyError, TypeError, ValueError:
        raise UserError(f"{run / 'config.yaml'} lacks the model.path and learner.lora of {checkpoint}") from None
    if hub_id:
        base = download(path)
    adapter = initial and (download(initial) if is_hub_id(initial) else Path(initial))
    if not has_same_adapter(adapter, record):
        raise UserError(
            f"{checkpoint} was trained on top of the adapter {initial}, which is gone or has changed; restore it, or "
            f"correct model.path in {run / 'config.yaml'}"
        )
    for key, expected in record.items():
        file = base / Path(key).name
        is_weights = key.startswith("model.path/") and key.endswith(".safetensors") and is_read(file.name)
        if is_weights and not (file.is_file() and fingerprint(file) == expected):
            raise UserError(
                f"{checkpoint} holds only adapters, and {file} is not the file that they were trained on; name the "
                "base model with `megarl convert to-hf --base-model FOLDER`"
            )
    return base, lora, adapter, values["model"].get("merge_rounding", "stochastic")
