"""Health values of daemons, units and containers, shared by the host monitors, the SDK and the reconciler."""

from enum import StrEnum


class DaemonHealth(StrEnum):
    """The health status that a daemon reports about itself."""

    HEALTHY = "healthy"
    DEGRADED = "degraded"
    UNHEALTHY = "unhealthy"


type Condition = tuple[DaemonHealth, str]
"""A health value and its reason, which may be empty."""
HEALTHY_CONDITION: Condition = (DaemonHealth.HEALTHY, "")
