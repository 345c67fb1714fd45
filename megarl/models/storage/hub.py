"""Models on the Hugging Face Hub, named ORG/NAME or ORG/NAME@REVISION, and their folders in the hub's cache."""

from __future__ import annotations

import re
from pathlib import Path

from megarl.types import UserError

SMALL_FILES = ["*.json", "*.model", "*.jinja", "*.tiktoken", "merges.txt", "vocab.txt"]
OTHER = ["original/*"]  # gpt-oss has its weights there once more, in another format
HUB_ID = re.compile(r"(\w[\w.-]*)/[\w.-]+(@\S+)?")
SNAPSHOT = re.compile(r"models--(.+?)--(.+)/snapshots/([0-9a-f]{40})")
LOCAL = ("models", "runs", "checkpoints")  # the folders of the manual's examples


def is_hub_id(name: str) -> bool:
    """Return whether a name is a hub id. It is a path if its first part exists here."""
    found = HUB_ID.fullmatch(name)
    return bool(found and not Path(name).exists() and found[1] not in LOCAL and not Path(found[1]).exists())


def download(name: str, key: str = "model.path=", *, weights: bool = True) -> Path:
    """Return the model's folder in the cache, after fetching what it lacks. Raises UserError, which begins with `key`.

    Processes that share a cache download each file once: the hub's client locks it.
    """
    from huggingface_hub import constants, errors, snapshot_download

    repo, _, revision = name.partition("@")
    patterns = SMALL_FILES + ["*.safetensors"] * weights
    try:
        return Path(snapshot_download(repo, revision=revision or None, allow_patterns=patterns, ignore_patterns=OTHER))
    except errors.GatedRepoError:
        why = f"it is gated; request access at {constants.ENDPOINT}/{repo}, then run `hf auth login` or set HF_TOKEN"
    except errors.RevisionNotFoundError:
        why = f"{repo} has no revision {revision}; name a branch, tag or commit after the @"
    except errors.RepositoryNotFoundError:
        why = "no such folder, and no such model on the hub; check the spelling, or set HF_TOKEN for a private model"
    except errors.LocalEntryNotFoundError:
        cause = "HF_HUB_OFFLINE is set" if constants.HF_HUB_OFFLINE else "the hub can't be reached"
        why = f"no such folder, not in the cache, and {cause}; run `hf download {repo}` where it can be fetched"
    except Exception as error:  # the client raises dozens of other types
        why = f"the download failed ({(str(error).splitlines() or [type(error).__name__])[0]}); try again"
    raise UserError(f"{key}{name}: {why}")


def pinned_name(folder: str) -> str:
    """Return ORG/NAME@COMMIT for a folder that `download` returned, and any other path as it is."""
    if "/snapshots/" not in folder:
        return folder
    from huggingface_hub import constants

    path, cache = Path(folder).resolve(), Path(constants.HF_HUB_CACHE).expanduser().resolve()
    found = path.is_relative_to(cache) and SNAPSHOT.fullmatch(path.relative_to(cache).as_posix())
    return f"{found[1]}/{found[2]}@{found[3]}" if found else folder
