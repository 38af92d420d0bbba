"""Runs `qd` and records the longest turn of its event loop in each second: `python -m bench.held FILE …`.

A frame is drawn in one turn, and a key may have to wait for one. The unit is milliseconds.
"""

import asyncio
import sys
import time
from pathlib import Path

from tui.cli import main


def note(path: Path) -> None:
    """Measures every turn from now on."""
    run = asyncio.Handle._run
    second, longest = time.monotonic(), 0.0

    def timed(handle: asyncio.Handle) -> None:
        nonlocal second, longest
        began = time.monotonic()
        run(handle)
        ended = time.monotonic()
        longest = max(longest, ended - began)
        if ended - second >= 1.0:
            with path.open("a") as notes:
                notes.write(f"{1000 * longest:.3f}\n")
            second, longest = ended, 0.0

    asyncio.Handle._run = timed  # type: ignore[assignment,method-assign]


if __name__ == "__main__":
    note(Path(sys.argv[1]))
    sys.exit(main(sys.argv[2:]))
