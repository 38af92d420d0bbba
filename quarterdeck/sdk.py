"""SDK for daemons written in Python: `MeshDaemon`, its health and control messages, and `daemon_main`.

`EngineRuntime` and `EngineConfig` embed the agent's supervision engine. They are imported at first use, and not by
`import *`, because the engine would add about 13 MiB to every daemon.
"""

from typing import TYPE_CHECKING  # noqa: TID251 - a lazy import would run outside `own_packages`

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

if TYPE_CHECKING:
    from agent.programs.engine_runtime import EngineRuntime
    from agent.programs.reconciler.tuning import EngineConfig

    __all__ += ["EngineConfig", "EngineRuntime"]
else:

    def __getattr__(name: str) -> type:
        if name not in ("EngineConfig", "EngineRuntime"):
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        with own_packages():
            from agent.programs.engine_runtime import EngineRuntime  # noqa: PLC0415
            from agent.programs.reconciler.tuning import EngineConfig  # noqa: PLC0415

        globals().update(EngineConfig=EngineConfig, EngineRuntime=EngineRuntime)
        return globals()[name]
