"""Maintenance states and causes of load, apart from the events: modules that only name them import nothing else."""

from __future__ import annotations

from enum import StrEnum

BUSY = ("cpu over", "loop late")
"""Prefixes of the causes of Degraded that mean a high load, which passes by itself."""


class MaintenanceState(StrEnum):
    """Maintenance state of a node; `maintenance.ARCS` has the legal transitions."""

    ACTIVE = "active"
    ENTERING = "entering_maintenance"
    MAINTENANCE = "maintenance"
    EXITING = "exiting_maintenance"
    RECOVERY = "recovery"
    DRAIN_FAILED = "drain_failed"
