"""A clock that keeps running while the host is suspended, for expiring invitations, retired keys and nonces.

`time.monotonic` stops during a suspend, so a ten-minute deadline on that clock could last all night.
"""

import time


def boottime_s() -> float:
    """Returns the seconds since boot, including time in suspend. Changes of the wall clock have no effect."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)
