"""Tells whether this system can run an agent. Commands, deploy and an attached console run on others, too."""

from __future__ import annotations

import sys
import time

from discovery.errors import LocalError

IS_LINUX = sys.platform == "linux" and hasattr(time, "CLOCK_BOOTTIME")


def require_linux(what: str) -> None:
    """Raises LocalError on another system, where `what` would start an agent."""
    if not IS_LINUX:
        raise LocalError(
            f"{what}: agents run only on Linux; `qd deploy USER@HOST` sets one up on a Linux host"
        )
