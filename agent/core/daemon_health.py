"""Health of a daemon, unit or container, as the host's readers, the SDK and the reconciler name it."""

from __future__ import annotations

from enum import StrEnum


class DaemonHealth(StrEnum):
    """Health that a daemon reports about itself."""

    HEALTHY = "healthy"
    DEGRADED = "degraded"
    UNHEALTHY = "unhealthy"


Condition = tuple[DaemonHealth, str]
"""Health, and the reason or ""."""
HEALTHY_CONDITION: Condition = (DaemonHealth.HEALTHY, "")
