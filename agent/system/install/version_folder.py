"""Relates the folder that a deployed agent runs from to the version that is installed.

`qd deploy` puts each version into `versions/NAME`, and points the link `current` to one of them. The agent runs from its
version's own folder, so an upgrade changes neither its late imports nor its helper processes. Anything that should follow
an upgrade, or that may outlive the folder, has to use `current`.
"""

import functools
import sys
from pathlib import Path


@functools.cache
def current_link() -> Path | None:
    """Returns the `current` symlink of a `qd deploy` installation if this process runs from one, or else None."""
    versions = Path(sys.prefix).parent
    link = versions.parent / "current"
    is_deployed = versions.name == "versions" and sys.prefix != sys.base_prefix and link.is_symlink()
    return link if is_deployed else None


def installed_path(path: str) -> str:
    """Maps a path in the running version's folder to the same path under the `current` symlink. Others are unchanged."""
    link = current_link()
    if link is None or not Path(path).is_relative_to(sys.prefix):
        return path
    return str(link / Path(path).relative_to(sys.prefix))


def installed_python() -> str:
    """Returns the Python executable of the currently installed version, with which daemons and updates are started."""
    return installed_path(sys.executable)
