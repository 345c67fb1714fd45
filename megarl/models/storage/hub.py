"""Names on the Hugging Face Hub, ORG/NAME or ORG/NAME@REVISION, their commits, and models' folders in its cache.

A name stands for the commit that the hub gives. Without the hub it stands for the commit that was last fetched whole
under that name, and never for another one that happens to be in the cache.
"""

import fcntl
import re
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from fnmatch import fnmatch
from pathlib import Path
from typing import Literal

from megarl.runtime.files import write_whole
from megarl.runtime.messages.error_text import first_line
from megarl.runtime.messages.log import CORRECTED
from megarl.runtime.messages.terminal import shortened, warn
from megarl.runtime.storage.private_inputs import PRIVATE_MARK, count_as_input, tracking_inputs
from megarl.types import UserError

Kind = Literal["model", "dataset"]
SMALL_FILES = ["*.json", "*.model", "*.jinja", "*.tiktoken", "merges.txt", "vocab.txt"]
OTHER = ["original/*", "consolidated*"]  # gpt-oss, Llama and Mistral have their weights there again, in another format
HUB_ID = re.compile(r"(\w[\w.-]*)/[\w.-]+(@\S+)?")
COMMIT = re.compile(r"[0-9a-f]{40}")
SNAPSHOT = re.compile(r"models--(.+?)--(.+)/snapshots/([0-9a-f]{40})")
LOCAL = ("models", "runs", "checkpoints")  # the folders of the manual's examples
PATIENCE = 100  # seconds to wait for the hub's answer, if the cache has none
ADVICE = {
    401: "run `hf auth login` or set HF_TOKEN",
    403: "use a token with access to it (HF_TOKEN)",
    429: "wait for the rate limit to end; it is higher with HF_TOKEN",
}


class HubUnreachable(UserError):
    """A model is not in the cache, and the hub can't be asked for it."""


def is_hub_id(name: str) -> bool:
    """Return whether a name is a hub id. It is a path if its first part exists here."""
    found = HUB_ID.fullmatch(name)
    return bool(found and not Path(name).exists() and found[1] not in LOCAL and not Path(found[1]).exists())


def is_read(file: str) -> bool:
    """Return whether a model's file is one that megarl downloads. A cache may or may not have the others."""
    is_wanted = any(fnmatch(file, pattern) for pattern in (*SMALL_FILES, "*.safetensors"))
    return is_wanted and not any(fnmatch(file, pattern) for pattern in OTHER)


def download(
    name: str, key: str = "model.path=", *, weights: bool = True, weight_files: Sequence[str] = ("*.safetensors",)
) -> Path:
    """Return the model's folder in the cache, after fetching what it lacks. Raises UserError, which begins with `key`.

    Of processes that share a cache, one downloads and the others wait.
    """
    from huggingface_hub import errors, snapshot_download

    def snapshot(*, only_cached: bool = False) -> Path:
        return Path(
            snapshot_download(
                repo, revision=commit, allow_patterns=patterns, ignore_patterns=OTHER, local_files_only=only_cached
            )
        )

    def is_whole_in_cache() -> bool:
        try:
            return has_weights(snapshot(only_cached=True))
        except errors.LocalEntryNotFoundError:
            return False

    def has_weights(folder: Path) -> bool:
        return any(any(folder.glob(pattern)) for pattern in weight_files)

    repo, patterns = name.partition("@")[0], [*SMALL_FILES, *(weight_files if weights else ())]
    try:
        commit = resolve(name, "model")
        is_large = weights and not is_whole_in_cache()
        with _turn(repo, "model") if is_large else nullcontext():
            folder = snapshot()
            if weights and not has_weights(folder):
                ask(repo, commit, "model")  # without the hub, the client returns what another program has left there
            before = cached_commit(name, "model")
            if weights or not (before and has_weights(folder.with_name(before))):  # else offline runs would lose them
                remember(name, commit, "model")
            _note_revision(name, commit)
        return folder
    except Exception as error:  # the client raises dozens of types
        why = hub_answer(error, name, "model") or f"the download failed ({first_line(error)}); try again"
        error_type = HubUnreachable if _why_unreachable(error) else UserError
        raise error_type(f"{key}{name}: {why}") from None


def resolve(name: str, kind: Kind) -> str:
    """Return the commit that a name stands for. Raises the client's errors, which `hub_answer` puts into words."""
    commit = _commit_of(name, kind)
    count_as_input(private_mark(name, kind))
    return commit


def private_mark(name: str, kind: Kind) -> Path:
    """Return a private file that exists if the hub has said that this repository is private."""
    return cache_folder(name.partition("@")[0], kind) / PRIVATE_MARK


def _ask_about(name: str, kind: Kind, seconds: float) -> str:
    """Return the commit of a name, and record whether its repository is private."""
    from huggingface_hub import HfApi

    repo, _, revision = name.partition("@")
    info, mark = (
        HfApi().repo_info(repo, repo_type=kind, revision=revision or None, timeout=seconds),
        private_mark(name, kind),
    )
    with suppress(OSError):  # a read-only cache
        if info.private:
            mark.parent.mkdir(parents=True, exist_ok=True)
            mark.touch(0o600)
        else:
            mark.unlink(missing_ok=True)
    return str(info.sha)


def _commit_of(name: str, kind: Kind) -> str:
    from huggingface_hub import constants, errors, get_token

    repo, _, revision = name.partition("@")
    if COMMIT.fullmatch(revision):
        if get_token() and not cache_folder(repo, kind).exists():  # it may be private
            with suppress(Exception):  # the download reports what is wrong
                _ask_about(name, kind, constants.HF_HUB_ETAG_TIMEOUT)
        return revision
    seconds = constants.HF_HUB_ETAG_TIMEOUT if cached_commit(name, kind) else PATIENCE
    try:
        return _ask_about(name, kind, seconds)
    except errors.RevisionNotFoundError, errors.HFValidationError:
        raise
    except Exception as error:
        if (commit := cached_commit(name, kind)) is None:
            with _turn(repo, kind):  # another rank, which the hub did answer, may be downloading it
                commit = cached_commit(name, kind)
        if commit is None:
            raise
        if not constants.HF_HUB_OFFLINE:
            warn(
                CORRECTED, f"{name}: {_said(error) or 'the hub does not answer'}; using the cached commit {commit[:7]}"
            )
        return commit


def cached_commit(name: str, kind: Kind) -> str | None:
    """Return the commit that the cache has for a branch or tag."""
    with suppress(OSError, ValueError):
        if COMMIT.fullmatch(commit := _reference(name, kind).read_text().strip()):
            return commit
    return None


def remember(name: str, commit: str, kind: Kind) -> None:
    """Make the name stand for this commit without the hub, for the hub's own clients too."""
    if not name.endswith(f"@{commit}") and cached_commit(name, kind) != commit:
        with suppress(OSError), tracking_inputs():  # the cache may be read-only, or shared; no input goes into it
            write_whole(_reference(name, kind), commit)


def revisions_of(name: str) -> list[str]:
    """Return the branches and tags by which ORG/NAME@COMMIT has been asked for, as far as this cache knows."""
    repo, _, commit = name.partition("@")
    with suppress(OSError, ValueError):
        return (cache_folder(repo, "model") / "megarl" / commit).read_text().split()
    return []


def ask(repo: str, commit: str, kind: Kind) -> None:
    """Raise the client's error if the hub doesn't serve this commit's files. Libraries hide it behind their caches."""
    from huggingface_hub import HfApi, get_hf_file_metadata, hf_hub_url

    files = HfApi().list_repo_files(repo, repo_type=kind, revision=commit)
    for file in [file for file in files if file != "README.md"][-1:]:  # a gated repository serves its README to all
        get_hf_file_metadata(hf_hub_url(repo, file, repo_type=kind, revision=commit), timeout=PATIENCE)


def hub_answer(error: BaseException, name: str, kind: Kind) -> str | None:
    """Return why the hub hasn't served a name, and the fix; None if neither the error nor a cause is about the hub."""
    from huggingface_hub import constants, errors

    repo, _, revision = name.partition("@")
    place, what = ("folder", "model") if kind == "model" else ("file", "data set")
    causes = _causes(error)
    answer = next((cause for cause in causes if isinstance(cause, errors.HfHubHTTPError)), None)
    if isinstance(answer, errors.GatedRepoError):
        page = f"{constants.ENDPOINT}/{'datasets/' * (kind == 'dataset')}{repo}"
        return f"it is gated ({_said(answer)}); request access at {page}, then run `hf auth login` or set HF_TOKEN"
    if isinstance(answer, errors.RevisionNotFoundError):
        return f"{repo} has no revision {revision or 'main'}; name a branch, tag or commit after the @"
    if isinstance(answer, errors.RepositoryNotFoundError):
        return (
            f"no such {place}, and no such {what} on the hub ({_said(answer)}); check the spelling, or set HF_TOKEN "
            f"for a private {what}"
        )
    if answer is not None:
        return f"{_said(answer)}; {ADVICE.get(answer.response.status_code, 'try again')}"
    if (cause := _why_unreachable(error)) is None:
        return None
    commit = cached_commit(name, kind) or revision
    is_begun = kind == "model" and commit and (cache_folder(repo, kind) / "snapshots" / commit).is_dir()
    state = "only partly cached" if is_begun else "not in the cache"
    options = " --repo-type dataset" * (kind == "dataset") + f" --revision {revision}" * bool(revision)
    return f"no such {place}, {state}, and {cause}; run `hf download {repo}{options}` where it can be fetched"


def _why_unreachable(error: BaseException) -> str | None:
    """Return why the hub gave no answer; None if it did answer, or if the error isn't about the hub."""
    from huggingface_hub import errors

    causes = _causes(error)
    if any(isinstance(cause, errors.HfHubHTTPError) for cause in causes):
        return None
    if lost := [cause for cause in causes if type(cause).__module__.startswith(("httpx", "httpcore"))]:
        return f"the hub can't be reached ({first_line(lost[0])})"
    if any(isinstance(cause, errors.OfflineModeIsEnabled) for cause in causes):
        return "HF_HUB_OFFLINE is set"
    return None


def pinned_name(folder: str) -> str:
    """Return ORG/NAME@COMMIT for a folder that `download` returned, and any other path as it is."""
    if "/snapshots/" not in folder:
        return folder
    path, cache = Path(folder).resolve(), _cache()
    found = path.is_relative_to(cache) and SNAPSHOT.fullmatch(path.relative_to(cache).as_posix())
    return f"{found[1]}/{found[2]}@{found[3]}" if found else folder


def cache_folder(repo: str, kind: Kind) -> Path:
    return _cache() / "--".join([f"{kind}s", *repo.split("/")])


def _cache() -> Path:
    from huggingface_hub import constants

    return Path(constants.HF_HUB_CACHE).expanduser().resolve()


def _reference(name: str, kind: Kind) -> Path:
    repo, _, revision = name.partition("@")
    return cache_folder(repo, kind) / "refs" / (revision or "main")


def _note_revision(name: str, commit: str) -> None:
    """A run records only the commit. This tells a branch that has moved since from a name of another revision."""
    repo, _, revision = name.partition("@")
    known, revision = revisions_of(f"{repo}@{commit}"), revision or "main"
    if revision not in (commit, *known):
        with suppress(OSError), tracking_inputs():  # as in `remember`
            write_whole(cache_folder(repo, "model") / "megarl" / commit, "\n".join([*known, revision, ""]))


@contextmanager
def _turn(repo: str, kind: Kind) -> Iterator[None]:
    """Wait for other processes that download this repository: the requests of all ranks would exceed the rate limit."""
    file = _cache() / ".locks" / cache_folder(repo, kind).name / "megarl.lock"
    with ExitStack() as held:
        with suppress(OSError):  # a read-only cache, or a file system without locks
            file.parent.mkdir(parents=True, exist_ok=True)
            fcntl.flock(held.enter_context(file.open("a")), fcntl.LOCK_EX)
        yield


def _said(error: BaseException) -> str | None:
    """Return the status and the message of the hub's response, if the error has one."""
    if (response := getattr(error, "response", None)) is None:
        return None
    message = " ".join((getattr(error, "server_message", None) or response.reason_phrase).split()).rstrip(".")
    return f"the hub answers {response.status_code}: {shortened(message, 300)}"


def _causes(error: BaseException | None) -> list[BaseException]:
    found: list[BaseException] = []
    while error is not None and error not in found:
        found.append(error)
        error = error.__cause__
    return found
