"""Maintenance states, apart from the events: modules that only name them import nothing else."""

from __future__ import annotations

from enum import StrEnum


class MaintenanceState(StrEnum):
    """Maintenance state of a node; `maintenance.LEGAL_TRANSITIONS` has the legal transitions."""

    ACTIVE = "active"
    ENTERING = "entering_maintenance"
    MAINTENANCE = "maintenance"
    EXITING = "exiting_maintenance"
    RECOVERY = "recovery"
    DRAIN_FAILED = "drain_failed"
