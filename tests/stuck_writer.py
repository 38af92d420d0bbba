"""A disk that doesn't respond, for tests that run in one process."""

import contextlib
import threading
from collections.abc import Iterator

from agent.system.files.disk_threads import write_in_order


@contextlib.contextmanager
def stuck_writer() -> Iterator[None]:
    """Holds up all ordered writes that are queued in the block, until its end. Needs a running event loop."""
    released = threading.Event()
    write_in_order(released.wait)
    try:
        yield
    finally:
        released.set()
