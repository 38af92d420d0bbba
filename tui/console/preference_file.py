"""Line-based files for bookmarks and column choices. The console also works if they can't be read or written."""

import logging
from collections.abc import Iterable
from pathlib import Path

from agent.system.home.home import write_private

logger = logging.getLogger(__name__)


def read_lines(path: Path | None) -> list[str]:
    """Returns the file's non-blank lines, stripped."""
    if path is None:
        return []
    try:
        text = path.read_text("utf-8-sig", "replace")
    except OSError as error:
        logger.debug("preferences not loaded: %s", error)
        return []
    return [line.strip() for line in text.splitlines() if line.strip()]


def write_lines(path: Path | None, lines: Iterable[str]) -> str:
    """Overwrites the file with `lines`, and returns an empty string on success.

    If nothing could be saved, returns a phrase for the console's status message, such as `for this session`.
    """
    if path is None:
        return "for this session"
    try:
        write_private(path, "".join(f"{line}\n" for line in lines).encode())
    except OSError as error:
        return f"for this session only: {error.strerror} ({path})"
    return ""
