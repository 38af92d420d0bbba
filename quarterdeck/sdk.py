"""SDK for daemons written in Python: `MeshDaemon`, its health and control messages, and `daemon_main`."""

from quarterdeck._own_packages import own_packages

with own_packages():
    from agent.daemons.sdk import (
        HEALTHY,
        BackpressureOff,
        BackpressureOn,
        DaemonControl,
        DaemonHealth,
        DrainFinish,
        DrainStart,
        Health,
        MeshDaemon,
        Shutdown,
        daemon_main,
        degraded,
        unhealthy,
    )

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
