"""Runs smartctl and zpool, which hang when a disk does. Blocks."""

from __future__ import annotations

import os
import subprocess
from typing import NamedTuple

from agent.host.hardware.drive_reports import Unreadable

PROGRAM_LIMIT_S = 12.0


class Output(NamedTuple):
    status: int
    text: bytes
    errors: bytes


def output_of(*words: str) -> Output:
    """Runs a program. Raises Unreadable. It doesn't wait for one that it had to kill: a disk can hold that for good."""
    try:
        process = subprocess.Popen(
            words,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env={**os.environ, "LC_ALL": "C", "NO_COLOR": "1"},
        )
    except OSError as error:
        raise Unreadable(f"{words[0]} can't be run: {error.strerror}") from error
    try:
        text, errors = process.communicate(timeout=PROGRAM_LIMIT_S)
    except subprocess.TimeoutExpired:
        process.kill()
        raise Unreadable(f"{words[0]} did not respond within {PROGRAM_LIMIT_S:g} s") from None
    return Output(process.returncode, text, errors)
