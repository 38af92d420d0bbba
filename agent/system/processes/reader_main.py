"""Entry point of a `Reader` subprocess, with the arguments `MODULE:FUNCTION MODULE:TYPE SECONDS [idle] [FD]`.

The request, of that type, is read from stdin. The last line of output is the response, or the error if the exit status
isn't 0. One byte is written to the descriptor FD to confirm the start.
"""

import contextlib
import os
import pkgutil
import signal
import sys
import threading
from pathlib import Path

import msgspec
lazy import psutil

from discovery.text import error_text
lazy from agent.text.stack_trace import frame_lines

_BUGS = (ArithmeticError, AssertionError, AttributeError, LookupError, NameError, TypeError)
"""Exceptions that no reader raises on purpose. Their stack frames are printed before the error."""
_GRACE_S = 5.0
"""Time after the timeout at which a reader kills itself, in case the agent is no longer there to kill it."""


def main(function: str, request_type: str, timeout_s: str, priority: str = "", started_fd: str = "") -> int:
    """Calls the function, prints its response or error, and returns the exit status."""
    if started_fd:
        os.write(int(started_fd), b".")
    timer = threading.Timer(float(timeout_s) + _GRACE_S, os.killpg, (os.getpid(), signal.SIGKILL))
    timer.daemon = True
    timer.start()
    with os.fdopen(os.dup(1), "wb") as output, Path(os.devnull).open("wb") as devnull:
        for stream in (1, 2):  # keeps the output of the function and its children out of the response
            os.dup2(devnull.fileno(), stream)
        try:
            line = _call_function(function, request_type, priority == "idle")
            status = 0
        except Exception as error:
            if isinstance(error, _BUGS):
                output.write("\n".join(["", *frame_lines(error)]).encode(errors="replace"))
            message = error_text(f"{type(error).__name__}: {error}")
            line = " ".join(message.split()).encode()
            status = 1
        output.write(b"\n" + line + b"\n")
    return status


def _call_function(function: str, request_type: str, is_idle: bool) -> bytes:
    read = pkgutil.resolve_name(function)
    request = msgspec.json.decode(sys.stdin.buffer.read(), type=pkgutil.resolve_name(request_type))
    if is_idle:
        _lower_priority()
    return msgspec.json.encode(read(request))


def _lower_priority() -> None:
    """Gives this process the lowest CPU and I/O priority, and makes it a preferred victim of the OOM killer."""
    with contextlib.suppress(OSError):
        os.setpriority(os.PRIO_PROCESS, 0, 19)
    with contextlib.suppress(OSError, psutil.Error):
        psutil.Process().ionice(psutil.IOPRIO_CLASS_IDLE)
    with contextlib.suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text("500")


if __name__ == "__main__":
    os._exit(main(*sys.argv[1:]))  # doesn't wait for a thread of the function that hangs
