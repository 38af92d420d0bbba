"""The maintenance states of a node, in a separate module so that importing them doesn't load the reconciler."""

from enum import StrEnum


class MaintenanceState(StrEnum):
    """Maintenance state of a node; `maintenance.LEGAL_TRANSITIONS` has the legal transitions."""

    ACTIVE = "active"
    ENTERING = "entering_maintenance"
    MAINTENANCE = "maintenance"
    EXITING = "exiting_maintenance"
    RECOVERY = "recovery"
    DRAIN_FAILED = "drain_failed"
