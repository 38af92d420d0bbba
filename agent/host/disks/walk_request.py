"""The question to the process that adds up a folder, and its answer."""

from __future__ import annotations

import msgspec

from agent.core.lists.disks import ListedEntry


class SizesRequest(msgspec.Struct, frozen=True):
    path: str
    most: int
    """Number of entries to list."""
    limit_s: float


class Sizes(msgspec.Struct, frozen=True):
    """The largest entries of a folder, the largest first, and all that is missing in them."""

    entries: list[ListedEntry] = []
    rest: int = 0
    """Number of the smaller entries."""
    rest_bytes: int = 0
    unreadable: int = 0
    """Number of the folders that could not be read."""
    stopped_early: bool = False
    error: str = ""
    """Why the folder itself could not be read."""
