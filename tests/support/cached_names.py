"""An NFS client's cache of missing names, in one process: a name that was missing stays so until the process opens
the folder above it."""

import errno
import io
import os
import sys
from pathlib import Path


def install(root, patch=setattr):
    """Return the set of the paths below `root` that count as missing; add to it what an earlier process looked up."""
    missing, root = set(), Path(root).absolute()

    def cached(real):
        def look(path, *more, **options):
            named = Path(path).absolute() if isinstance(path, str | os.PathLike) else Path("/")
            if missing.intersection((named, *named.parents)):
                raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(path))
            try:
                return real(path, *more, **options)
            except FileNotFoundError:
                if named.is_relative_to(root):
                    missing.add(next(one for one in [*named.parents[::-1], named] if not os.access(one, os.F_OK)))
                raise

        return look

    def revalidating(real):
        def opened(path=".", *more, **options):
            result = cached(real)(path, *more, **options)
            if isinstance(path, str | os.PathLike):
                missing.difference_update([one for one in missing if one.parent == Path(path).absolute()])
            return result

        return opened

    for module, name in ((os, "stat"), (os, "lstat"), (io, "open"), (sys.modules["builtins"], "open")):
        patch(module, name, cached(getattr(module, name)))
    for name in ("listdir", "scandir"):
        patch(os, name, revalidating(getattr(os, name)))
    return missing
