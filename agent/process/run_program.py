"""Runs a short program without input and returns what it says."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Sequence

from agent.process.host_text import host_text


async def run_program(words: Sequence[str], timeout_s: float) -> tuple[int, str]:
    """Returns the exit status and the output, with errors, of a program. Raises OSError if it can't be started, and
    TimeoutError if it takes too long; then its whole process group is killed."""
    process = await asyncio.create_subprocess_exec(
        *words,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
        start_new_session=True,
    )
    try:
        async with asyncio.timeout(timeout_s):
            output, _ = await process.communicate()
    except TimeoutError:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        await process.wait()
        raise
    assert process.returncode is not None
    return process.returncode, host_text(output)
