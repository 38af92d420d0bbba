"""Loads time zones from the `tzdata` package.

The host's own database is never used. Its age differs between hosts, which would then disagree on when a window opens.
"""

import functools
import re
from datetime import tzinfo
lazy from importlib.resources import files
lazy from zoneinfo import ZoneInfo

_NAME = re.compile(r"(?:posix/|right/)?([\w+-]+(?:/[\w+-]+)*)", re.ASCII)
"""A zone's name. The prefixes that a host's database has are accepted and ignored."""


@functools.lru_cache(maxsize=64)
def load_zone(name: str) -> tzinfo:
    """Returns a zone of the IANA database. Raises ValueError or OSError if there is no such zone."""
    found = _NAME.fullmatch(name)
    if found is None:
        raise ValueError("not the name of a time zone")
    with files("tzdata").joinpath("zoneinfo").joinpath(found[1]).open("rb") as file:
        return ZoneInfo.from_file(file, key=name)
