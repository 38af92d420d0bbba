"""Defines the table that `qd services` prints."""

from collections.abc import Sequence

from agent.protocol.lists.services import KINDS, SERVICES, STATES, ListedService, deduplicate_services
from agent.text import formatting
from agent.views.drawing.glyphs import UNICODE
from agent.views.tables.list_view import Fields, ListRow, list_view, or_blank
from agent.views.tables.table import text_cell, text_column
from agent.views.tables.view_spec import PolledView

type ServiceRow = ListRow[ListedService]

SIGNS = {
    "failed": "✕",
    "restarting": "↻",
    "stopping": "▽",
    "starting": "○",
    "running": "●",
    "stopped": "–",
}


def _bad_health(service: ListedService) -> str:
    """Returns the health of a running service that isn't healthy; else an empty string."""
    if service.state == "running" and service.health in ("unhealthy", "degraded"):
        return service.health or ""
    return ""


def service_key(service: ListedService) -> tuple[int, int, str, str]:
    """Sort key: problems first, then by kind, name and node."""
    state = "restarting" if _bad_health(service) else service.state
    rank = STATES.index(state) if state in STATES else -1
    place = KINDS.index(service.kind) if service.kind in KINDS else len(KINDS)
    return rank, place, service.name, service.node or ""


def distinct_services(services: Sequence[ListedService]) -> list[ListedService]:
    """Removes services that several agents on one host report twice, and daemons that only manage a listed unit."""
    services = deduplicate_services(services)
    adopted = {(service.node, service.wanted_as) for service in services if service.wanted_as}
    return [
        service
        for service in services
        if service.kind != "daemon" or (service.node, service.name) not in adopted
    ]


def _state(row: ServiceRow) -> str:
    health = _bad_health(row.fields)
    if health:
        return f"{UNICODE.state('degraded')} {health}"
    state = row.fields.state or ""
    return f"{SIGNS.get(state, '?')} {state or formatting.UNKNOWN}"


def _reason_text(row: ServiceRow) -> str:
    wanted = row.fields.wanted_as
    guest = f"guest:{row.fields.guest_id}" if row.fields.shares_name else ""
    return "; ".join(filter(None, (guest, row.reason, f"wanted as {wanted}" if wanted else "")))


field: Fields[ServiceRow] = Fields(SERVICES)
VIEW: PolledView[ServiceRow] = list_view(
    SERVICES,
    printed=(
        field("name", "SERVICE"),
        field("state", cell=text_cell(_state)),
        field("since_ms", "FOR"),
        field("kind"),
        field("node"),
        field("cpu"),
        field("mem_bytes"),
        field("restarts"),
        or_blank(text_column("why", "WHY", (3, 400), 0, _reason_text, "its reason")),
    ),
)
"""The view for `qd services` only. The console shows services in the daemons view."""
