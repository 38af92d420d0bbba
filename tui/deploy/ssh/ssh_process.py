"""Wraps the ssh master process and cleans up after it: `python -m tui.deploy.ssh.ssh_process FOLDER ssh …`.

If `qd deploy` is killed, the kernel signals this wrapper, which stops ssh and deletes FOLDER. A jump host with
ControlPersist leaves a second ssh in the background. The wrapper asks that ssh to exit after its last session.
"""

import contextlib
import ctypes
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable
from types import FrameType

lazy import psutil

PR_SET_PDEATHSIG = 1
"""The prctl(2) option that requests a signal when the parent process exits."""
PR_SET_CHILD_SUBREAPER = 36
"""The prctl(2) option that makes this process the parent of its orphaned descendants."""
BACKGROUND = re.compile(r"ssh: (.+) \[mux\]")
"""Matches the process title of a background ssh master, and captures its ControlPath."""
STOP_TIMEOUT_S = 5.0
PARENT_ENDED = signal.SIGHUP
"""Signal received when the parent exits. `getppid` alone is unreliable: it changes only after the parent's last thread."""


class Ended(Exception):
    """Raised by the signal handler to stop the wrapper. The argument is the signal number."""


def main() -> int:
    """Runs the command until it ends or a signal comes, and returns its exit status."""
    folder, *command = sys.argv[1:]
    parent = os.getppid()
    _on_signals(_end)
    system = ctypes.CDLL(None)
    if hasattr(system, "prctl"):
        system.prctl(PR_SET_PDEATHSIG, PARENT_ENDED)
        system.prctl(PR_SET_CHILD_SUBREAPER, 1)
    ssh = None
    is_orphan = False
    try:
        ssh = subprocess.Popen(command, stdin=subprocess.DEVNULL)
        ssh.wait()
    except Ended as error:
        is_orphan = error.args == (PARENT_ENDED,)
    _on_signals(signal.SIG_IGN)
    if ssh is not None:
        ssh.terminate()
        ssh.wait()

    for process in psutil.Process().children():
        with contextlib.suppress(psutil.Error):
            _stop(" ".join(process.cmdline()).strip())
    if is_orphan or os.getppid() != parent:
        shutil.rmtree(folder, ignore_errors=True)
    return 0 if ssh is None else ssh.returncode & 0xFF


def _on_signals(handler: Callable[[int, FrameType | None], None] | signal.Handlers) -> None:
    for number in (signal.SIGTERM, PARENT_ENDED):
        signal.signal(number, handler)


def _end(number: int, frame: FrameType | None) -> None:
    _on_signals(lambda *_: None)  # the kernel repeats the signal for each thread of the parent
    raise Ended(number)


def _stop(command: str) -> None:
    """Asks a background ssh master to exit after its last session, if the process title `command` is that of a master."""
    if found := BACKGROUND.fullmatch(command):
        argv = ["ssh", "-F", "/dev/null", "-O", "stop", "-S", found[1], "--", "localhost"]
        with contextlib.suppress(subprocess.TimeoutExpired):
            subprocess.run(argv, stdin=subprocess.DEVNULL, capture_output=True, timeout=STOP_TIMEOUT_S)


if __name__ == "__main__":
    sys.exit(main())
