"""The request and response of the child process that scans a folder's disk usage."""

import msgspec

from agent.protocol.lists.disks import ListedEntry


class SizesRequest(msgspec.Struct, frozen=True):
    path: str
    most: int
    """Maximum number of entries to list."""
    limit_s: float
    """Time after which the scan stops and returns partial sizes."""


class Sizes(msgspec.Struct, frozen=True):
    """The result of a disk usage scan: the largest entries in descending order, and totals for the rest."""

    entries: list[ListedEntry] = []
    rest: int = 0
    """Number of entries that are too small to be listed."""
    rest_bytes: int = 0
    unreadable: int = 0
    """Number of the folders that could not be read."""
    stopped_early: bool = False
    error: str = ""
    """The error message if the requested folder itself could not be read."""
