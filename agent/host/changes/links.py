"""Finds the file or folder behind a link in a watched folder, such as settings that are kept in a checkout below /srv."""

from __future__ import annotations

import os
from collections.abc import Collection
from pathlib import PurePosixPath

LINKS_MAX = 40
"""Links on one way, as in the kernel."""
NOT_SETTINGS = (
    *("/bin", "/sbin", "/lib", "/lib64", "/usr/bin", "/usr/sbin", "/usr/lib", "/usr/lib64", "/usr/libexec"),
    *("/usr/share", "/usr/include", "/usr/src", "/nix", "/gnu", "/snap"),
    *("/proc", "/sys", "/dev", "/run", "/var/log", "/var/cache", "/var/spool"),
)
"""Folders whose files change with a package, which is listed, or all the time."""


def is_inside(path: str, folders: Collection[str]) -> bool:
    """Returns True if a path is one of these folders, or below one."""
    return f"{path}/".startswith(tuple(f"{folder.rstrip('/')}/" for folder in folders))


class Links:
    """Resolves links. It never touches `shares`, the mounts that can hang."""

    def __init__(self, roots: Collection[str], shares: Collection[str]) -> None:
        self._roots = roots
        self._shares = shares

    def resolve(self, path: str) -> str | None:
        """Returns a path without links; None if the way leads into a share, or in a circle."""
        found, left, links = "", path.split("/")[::-1], 0
        while left and links <= LINKS_MAX:
            name = left.pop()
            if name in ("", ".", ".."):
                found = found.rpartition("/")[0] if name == ".." else found
                continue
            if (step := f"{found}/{name}") in self._shares:
                return None
            try:
                target = os.readlink(step)  # noqa: PTH115 - for each link in /etc
            except OSError:
                found = step
                continue
            found, links = "" if target.startswith("/") else found, links + 1
            left += target.split("/")[::-1]
        return None if left else found or "/"

    def target(self, link: str) -> str | None:
        """Returns what a link leads to, if changes there count as the link's. Files in a root have their own name."""
        found = self.resolve(link)
        if found is None or is_inside(found, (*self._roots, *NOT_SETTINGS)):
            return None
        return None if any(is_inside(root, (found,)) for root in self._roots) else found

    def depth_behind(self, folder: str) -> int | None:
        """Returns how far a folder is below a link: 0 for the link itself, None if no link leads to it."""
        path = PurePosixPath(folder)
        direct = (at for at, each in enumerate((path, *path.parents)) if self.resolve(str(each)) == str(each))
        return None if (first := next(direct, 0)) == 0 else first - 1
