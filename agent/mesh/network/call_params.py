"""Limits on the number of rows in requests and responses."""

from collections.abc import Iterable, Iterator
from itertools import islice

from discovery.errors import RemoteError

LIMIT_MAX = 10_000
ROWS_PER_FRAME = 400
"""Number of rows in one frame of a link. A frame may not exceed 1 MiB."""


def checked_count(key: str, value: int, limit: int = LIMIT_MAX) -> int:
    """Validates a count in a request: returns `value` if it is from 0 to `limit`.

    Otherwise raises RemoteError, whose message names the request's field `key`.
    """
    if not 0 <= value <= limit:
        raise RemoteError(f"{key}: a number from 0 to {limit} expected")
    return value


def chunked[Item](items: Iterable[Item], size: int) -> Iterator[list[Item]]:
    """Yields the items in lists of at most `size`; one empty list when there are none."""
    iterator = iter(items)
    yield list(islice(iterator, size))
    while chunk := list(islice(iterator, size)):
        yield chunk
