"""Runs tools such as smartctl and zpool with a timeout, because they hang when a disk hangs. Does blocking I/O."""

import os
import subprocess
from typing import NamedTuple

from agent.host.hardware.drive_reports import Unreadable

PROGRAM_TIMEOUT_S = 12.0


class Output(NamedTuple):
    status: int
    text: bytes
    errors: bytes


def run_tool(*argv: str) -> Output:
    """Runs a program, and returns its status and output. Raises Unreadable if it can't start or times out.

    A killed program isn't waited for, because a hung disk can block its exit forever.
    """
    try:
        process = subprocess.Popen(
            argv,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env={**os.environ, "LC_ALL": "C", "NO_COLOR": "1"},
        )
    except OSError as error:
        raise Unreadable(f"{argv[0]} can't be run: {error.strerror}") from error
    try:
        text, errors = process.communicate(timeout=PROGRAM_TIMEOUT_S)
    except subprocess.TimeoutExpired:
        process.kill()
        raise Unreadable(f"{argv[0]} did not respond within {PROGRAM_TIMEOUT_S:g} s") from None
    return Output(process.returncode, text, errors)
