"""The SDK for Python daemons: `MeshDaemon`, health values, control messages and `daemon_main`."""

import asyncio
import io
import sys

from agent.daemons.daemon_api import HEALTHY, Health, MeshDaemon, degraded, unhealthy
from agent.daemons.daemon_controls import (
    BackpressureOff,
    BackpressureOn,
    DaemonControl,
    DrainFinish,
    DrainStart,
    Shutdown,
)
from agent.daemons.daemon_runner import DaemonRunner
from agent.protocol.daemon_health import DaemonHealth

__all__ = [
    "HEALTHY",
    "BackpressureOff",
    "BackpressureOn",
    "DaemonControl",
    "DaemonHealth",
    "DrainFinish",
    "DrainStart",
    "Health",
    "MeshDaemon",
    "Shutdown",
    "daemon_main",
    "degraded",
    "unhealthy",
]


def daemon_main(daemon: MeshDaemon) -> int:
    """Runs a daemon in this process, supervised by an agent or by systemd, and returns the exit status.

    The status is 0 if `process` returned or was shut down. It is 1 if `process` raised an exception, whose traceback
    goes to stderr. Usage: `sys.exit(daemon_main(MyDaemon()))`.
    """
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)  # so the log shows each line at once
    runner = DaemonRunner(daemon)
    status = asyncio.run(runner.run())
    if runner.system_exit is not None:
        raise runner.system_exit
    return status
