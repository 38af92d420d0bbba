"""Stores the last registry check of each tag, and derives the state of a container's image from that check."""

import logging
from collections.abc import Sequence
from pathlib import Path

import msgspec

from agent.images.running import RunningImage
from agent.protocol.lists.images import ImageState
from agent.system.files.small_files import locked_folder, write_file
from discovery.time_units import DAY_MS, HOUR_MS

logger = logging.getLogger(__name__)

STALE_MS = 2 * DAY_MS
CLOCK_SLACK_MS = HOUR_MS
"""A check may be this far in the future, so that a small correction of the clock doesn't void the result."""
RETENTION_MS = 30 * DAY_MS
EARLIER_IMAGES_MAX = 4
_FILE = "tags.json"


class CheckRequest(msgspec.Struct, frozen=True):
    """A request to look up the tags of running containers in their registries."""

    images: list[RunningImage]
    may_change_engine: bool = True
    """False on a read-only host, where a check may only read from the engine."""


class TagCheck(msgspec.Struct, frozen=True, omit_defaults=True):
    """The result of asking a registry about one tag."""

    at_ms: int
    digest: str | None = None
    """The last digest that the registry gave; from an earlier check if `error` is set."""
    error: str | None = None
    seen_ids: tuple[str, ...] = ()
    """Images that ran under this tag at or before the check. Any other image may be newer than `digest`."""
    identical_ids: tuple[str, ...] = ()
    """Images that are the same as `digest` on this host's architecture, although their digests differ."""


TagChecks = dict[str, TagCheck]
"""The checks by `RunningImage.tag_key`."""


def image_state(image: RunningImage, check: TagCheck | None, now_ms: int) -> tuple[ImageState, str | None]:
    """Returns the state of a container's image, and the reason if that state is `unknown`."""
    if image.origin != "registry":
        return image.origin, None
    if check is None:
        return "unknown", "not checked yet"
    if check.error is not None:
        return "unknown", check.error
    if not -CLOCK_SLACK_MS <= now_ms - check.at_ms <= STALE_MS:
        return "unknown", "the last check is out of date"
    # In Docker's containerd store, the id of an image is its digest.
    if check.digest in (*image.digests, image.image_id) or image.image_id in check.identical_ids:
        return "current", None
    if image.image_id in check.seen_ids:
        return "pending", None
    return "unknown", "its image has changed since the last check"


def merge_check(previous: TagCheck | None, new: TagCheck) -> TagCheck:
    """Returns the registry check `new`, completed with the digest and image ids from `previous` that are still valid."""
    if previous is None:
        return new
    digest = new.digest or previous.digest
    earlier_ids = [each for each in previous.seen_ids if each not in new.seen_ids]
    identical_ids = set(new.identical_ids)
    if digest == previous.digest:
        identical_ids.update(previous.identical_ids)
    seen_ids = (*new.seen_ids, *earlier_ids[:EARLIER_IMAGES_MAX])
    return TagCheck(new.at_ms, digest, new.error, seen_ids, tuple(sorted(identical_ids)))


def image_ids(containers: Sequence[RunningImage]) -> tuple[str, ...]:
    return tuple(sorted({container.image_id for container in containers}))


def load_checks(folder: Path) -> TagChecks:
    """Reads the stored checks. A missing or damaged file counts as no checks."""
    try:
        return msgspec.json.decode((folder / _FILE).read_bytes(), type=TagChecks)
    except FileNotFoundError:
        return {}
    except (OSError, msgspec.DecodeError, UnicodeDecodeError) as error:
        logger.debug("the stored image checks can't be read: %s", type(error).__name__)
        return {}


def store_checks(folder: Path, new: TagChecks) -> None:
    """Adds registry checks to the stored ones, and drops long-unchecked tags. Does blocking I/O. Raises OSError."""
    if not new:
        return
    now_ms = max(check.at_ms for check in new.values())
    folder.mkdir(mode=0o700, exist_ok=True)
    with locked_folder(folder):
        checks = load_checks(folder)
        for key, check in new.items():
            checks[key] = merge_check(checks.get(key), check)
        kept = {key: check for key, check in checks.items() if abs(now_ms - check.at_ms) < RETENTION_MS}
        write_file(folder / _FILE, msgspec.json.encode(kept), durable=True)
