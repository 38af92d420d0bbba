"""Runs one command in a fork of the background process, as if it ran in the launcher."""

import contextlib
import fcntl
import gc
import marshal
import os
import select
import signal
import socket
import sys
import time
from collections.abc import Iterator
from functools import partial

from tui import prompts
from tui.cli.background.launcher import ANSWERED, ASKING, run_here
from tui.cli.run_command import INTERRUPTED
from tui.client.dial import held_links

MESSAGE_MAX_BYTES = 2**20


def run_command(launcher: socket.socket, server: socket.socket) -> None:
    """Runs the command that `launcher` sends, and responds with its exit status."""
    gc.freeze()  # a finalizer of the background process's objects would close this process's descriptors
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    for descriptor in map(int, os.listdir("/proc/self/fd")):  # noqa: PTH208
        if descriptor > 2 and descriptor not in (launcher.fileno(), server.fileno()):
            os.closerange(descriptor, descriptor + 1)
    os.dup2(1, 0)  # closes the listening socket

    launcher.send(str(os.getpid()).encode())
    try:
        _take_over(launcher)
        prompts.terminal_access = partial(_terminal_access, launcher)
        server.setblocking(False)
        held_links.holder = server
        status = run_here()
    except KeyboardInterrupt:
        status = INTERRUPTED
    except Exception as error:
        sys.excepthook(type(error), error, error.__traceback__)
        status = 1
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    os.closerange(0, 3)  # the reader of a pipe shouldn't wait until this process's memory is freed
    launcher.send(bytes([status]))
    server.send(marshal.dumps(list(sys.modules)))


def _take_over(launcher: socket.socket) -> None:
    """Adopts the launcher's arguments, environment, folder and streams. Exits if the launcher has given up."""
    request, descriptors, _, _ = socket.recv_fds(launcher, MESSAGE_MAX_BYTES, 5)
    if not request:
        os._exit(0)
    *streams, folder, lifeline = descriptors
    os.set_inheritable(lifeline, False)
    fcntl.fcntl(lifeline, fcntl.F_SETOWN, os.getpid())
    fcntl.fcntl(lifeline, fcntl.F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(lifeline, fcntl.F_SETFL, os.O_ASYNC)
    if select.select([lifeline], [], [], 0)[0]:
        os._exit(0)

    sys.argv, variables, umask, encoding = marshal.loads(request)
    os.environ.clear()
    os.environ.update(variables)
    time.tzset()
    os.umask(umask)
    os.fchdir(folder)
    os.close(folder)
    for number, descriptor in enumerate(streams):
        os.dup2(descriptor, number)
        os.close(descriptor)
    # The old objects have cached whether their files can seek.
    open_stream = partial(open, encoding=encoding, closefd=False)
    sys.stdin = open_stream(0, errors="surrogateescape")
    sys.stdout = open_stream(1, "w", buffering=1 if os.environ.get("PYTHONUNBUFFERED") else -1)
    sys.stderr = open_stream(2, "w", buffering=1)


@contextlib.contextmanager
def _terminal_access(launcher: socket.socket) -> Iterator[None]:
    launcher.send(ASKING)
    try:
        launcher.recv(len(ASKING))
        yield
    finally:
        launcher.send(ANSWERED)
