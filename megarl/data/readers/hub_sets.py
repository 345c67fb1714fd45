"""Get exactly one commit of a hub data set from the datasets library, online and offline.

Whenever the hub fails, that library reads the commit that it has cached last, whichever one was asked for.
"""

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from megarl.models.storage.hub import ask, cache_folder, resolve
from megarl.runtime.messages.log import CORRECTED
from megarl.runtime.messages.terminal import warn

Subsets = Sequence[str | None]  # the first that a data set has is read; None: its default


def commit_of(name: str) -> str:
    """Return the commit of OWNER/NAME[@REVISION]. Raises the hub client's errors."""
    try:
        return resolve(name, "dataset")
    except Exception:
        # The library's cache may have been copied here without the hub's, which has the commits of branches and tags.
        commits = {folder.name for folder in _prepared(name, "*")}
        if "@" in name or len(commits) != 1 or cache_folder(name, "dataset").exists():
            raise
        warn(
            CORRECTED,
            f"{name}: the hub can't say which commit is the newest; using the only cached one, {min(commits)[:7]}",
        )
        return min(commits)


def builder_of(repo: str, commit: str, subsets: Subsets) -> Any:
    """Return the library's builder of a commit; one that it has prepared before needs no hub."""
    import datasets
    from datasets.packaged_modules.cache.cache import Cache

    prepared = {folder.parts[-3]: folder for folder in _prepared(repo, commit)}
    subset = chosen_subset(subsets, _card(repo, commit), [*prepared])
    if folder := prepared.get(subset or ""):
        short, version = repo.rpartition("/")[2], folder.parent.name
        return Cache(repo_id=repo, dataset_name=short, config_name=subset, version=version, hash=commit)
    try:
        builder = datasets.load_dataset_builder(repo, subset, revision=commit)
        if isinstance(builder, Cache):
            raise ConnectionError("the download failed; try again")
        return builder
    except Exception:
        if downloaded := _downloaded(repo, commit):
            return datasets.load_dataset_builder(str(downloaded), subset)
        ask(repo, commit, "dataset")
        raise


def chosen_subset(subsets: Subsets, card: Path | None, known: Sequence[str] = ()) -> str | None:
    """Return the first of the subsets that a data set has, by its README, or if that lists none, by `known`.

    If it has none of them, return the last, for the library to refuse.
    """
    from datasets.utils.metadata import MetadataConfigs
    from huggingface_hub import DatasetCard

    listed = MetadataConfigs.from_dataset_card_data(DatasetCard.load(card).data) if card else None
    if listed:
        known, default = [*listed], listed.get_default_config_name()
    else:
        default = known[0] if len(known) == 1 else "default"
    return next((name for one in subsets if (name := one or default) in known), subsets[-1])


def _card(repo: str, commit: str) -> Path | None:
    """Return the data set's README; None if it has none, or if neither the cache nor the hub has it."""
    from huggingface_hub import hf_hub_download, try_to_load_from_cache

    found = try_to_load_from_cache(repo, "README.md", revision=commit, repo_type="dataset")
    if found is None:
        with suppress(Exception):  # what is wrong with the hub is reported if the rows can't be had either
            found = hf_hub_download(repo, "README.md", revision=commit, repo_type="dataset")
    return Path(found) if isinstance(found, str) else None


def _prepared(repo: str, commit: str) -> list[Path]:
    """Return the folders SUBSET/VERSION/COMMIT in which the library has finished preparing a commit."""
    import datasets
    from datasets.naming import camelcase_to_snakecase

    *owner, name = repo.split("/")
    root = Path(datasets.config.HF_DATASETS_CACHE).expanduser() / "___".join([*owner, camelcase_to_snakecase(name)])
    folders = [file.parent for file in sorted(root.glob(f"*/*/{commit}/dataset_info.json"))]
    # A subset that another program has loaded with options of its own has their hash after its name.
    return [of for of in folders if datasets.DatasetInfo.from_directory(str(of)).config_name == of.parts[-3]]


def _downloaded(repo: str, commit: str) -> Path | None:
    """Return the folder in which `hf download` has put all files of a commit."""
    from huggingface_hub import errors, get_cached_repo_tree

    folder = cache_folder(repo, "dataset") / "snapshots" / commit
    with suppress(errors.CachedRepoTreeNotFoundError):
        if all(
            (folder / file.path).exists() for file in get_cached_repo_tree(repo, repo_type="dataset", revision=commit)
        ):
            return folder
    return None
