"""Counts the hosts of this mesh for its summary."""

from agent.chain.admin.admin_state import AdminState
from agent.mesh.federation.host_report import (
    EMPTY_REPORT,
    running_host_grace_s,
    seconds_until,
    shortest_grace_s,
)
from agent.mesh.inventory.inventory import Inventory
from agent.mesh.inventory.inventory_entry import is_expected_away
from agent.system.clocks.steady_clock import steady_ms
from discovery.identity import id_text
from discovery.member import Record
from discovery.summary import HostReport
from discovery.swim import Swim


def report_hosts(swim: Swim, inventory: Inventory, admin: AdminState, *, leaving: bool) -> HostReport:
    """Returns this mesh's host counts, and how long the mesh may be silent before that counts as an outage.

    Each host, running or absent, has a grace period: the seconds for which it may be offline, or None for no limit. The
    shortest period applies to the mesh. `leaving` is True if this node is shutting down.
    """
    own = swim.local.record
    running = [member.record for member in swim.present.values() if member.record.is_host]
    if not own.is_host and not running and not inventory.has_seen_any_host():
        # This console or workstation hasn't reached a host since it started, so its inventory may be outdated.
        return EMPTY_REPORT

    now_ms = steady_ms()
    away = [entry for entry in inventory.away() if entry.record.is_host]
    grace_periods = [seconds_until(inventory.dead_from_ms(entry), now_ms) for entry in away]
    if own.is_host and leaving:
        # This host already counts as absent. A `back_within_s` of 0 means that it may stay offline indefinitely.
        grace_periods.append(own.back_within_s or None)
    elif own.is_host:
        running.append(own)

    for record in running:
        grace_periods.append(_grace_s(record, inventory, admin, now_ms, leaving=leaving))
    return HostReport(
        running=len(running),
        total=len(grace_periods),
        grace_s=shortest_grace_s(grace_periods),
        by_host=own.is_host,
    )


def _grace_s(
    record: Record, inventory: Inventory, admin: AdminState, now_ms: int, *, leaving: bool
) -> int | None:
    """Returns how many seconds a running host may go offline without causing an outage; None for no limit.

    `leaving` is True if this node is shutting down. There is then no limit for a host that an operator has ordered to
    stop.
    """
    desired = admin.desired(id_text(record.id))
    entry = inventory.entry(record.id)
    if leaving and entry is not None and is_expected_away(entry, desired.ended):
        return None
    return running_host_grace_s(record, desired.planned, now_ms, may_be_stopping=leaving)
