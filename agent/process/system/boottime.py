"""Clock for deadlines that must pass even while the host sleeps: of an invitation, a retired key, a nonce.

`time.monotonic` stands still while a host is suspended, so ten minutes of it may take a night.
"""

from __future__ import annotations

import time


def boottime_s() -> float:
    """Returns the seconds since the boot, with suspended time; nobody can set this clock."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)
