"""Detects Linux, which agents require. The CLI and an attached console also run on other systems."""

import sys
import time

from discovery.errors import LocalError

IS_LINUX = sys.platform == "linux" and hasattr(time, "CLOCK_BOOTTIME")


def require_linux(command: str) -> None:
    """Raises LocalError if this system is not Linux. The message starts with `command`."""
    if not IS_LINUX:
        raise LocalError(
            f"{command}: agents run only on Linux; `qd deploy USER@HOST` sets one up on a Linux host"
        )
