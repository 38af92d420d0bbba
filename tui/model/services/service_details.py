"""Describes the selected service or Compose project for the Details panel."""

from collections.abc import Iterable

from agent.text import formatting
from agent.text.safe_text import pad, width
from agent.views.drawing.glyphs import Glyphs
from agent.views.drawing.spans import Line
from agent.views.lists.daemon_columns import daemon_lead, ports_text
from agent.views.lists.daemons import DaemonRow, by_state, saturation
from tui.model.line_layout import join, join_phrases, labelled_lines
from tui.model.services.compose_projects import ProjectRow


def state_counts(services: Iterable[DaemonRow], glyphs: Glyphs) -> Line:
    """Returns the number of services with each state symbol: `● 30  ◐ 1  ✕ 1`."""
    counts: dict[str, int] = {}
    roles: dict[str, str] = {}
    for group in by_state(services):
        [(symbol, role)] = daemon_lead(group[0], glyphs)
        counts[symbol] = counts.get(symbol, 0) + len(group)
        roles[symbol] = role
    return join([(f"{symbol} {count}", roles[symbol])] for symbol, count in counts.items())


def state_label(service: DaemonRow, glyphs: Glyphs) -> Line:
    """Returns a state with its symbol, such as `● running, healthy`."""
    return [*daemon_lead(service, glyphs), (" " + join_phrases(service.word, service.health), service.role)]


def service_details(service: DaemonRow, now: float, glyphs: Glyphs, cells: int) -> list[Line]:
    """Returns everything that is known about a service, as labelled lines."""
    if isinstance(service, ProjectRow):
        return _project_details(service, glyphs, cells)
    fields = service.fields
    state = state_label(service, glyphs)
    age_ms = service.age_ms(now)
    if age_ms is not None:
        state.append((f" for {formatting.age(age_ms)}", "soft"))
    kind = f"a daemon that should {service.intent}" if service.intent else service.kind_text
    entries: list[tuple[str, str | Line]] = [
        ("State", state),
        ("Reason", service.reason),
        ("Log line", fields.log_line or ""),
        ("Retry", service.restart_text(now)),
        ("Held back", service.held_back),
        ("Status", service.status),
        ("Errors", join_phrases(service.errors_text(), service.last_error) if fields.errors_per_min else ""),
        ("Host", join_phrases(service.node, f"pid {fields.pid}" if fields.pid else "")),
        ("Service", join_phrases(kind, fields.engine, "starts at boot" if fields.enabled else "")),
        ("Project", fields.project or ""),
        ("Image", fields.image or ""),
        ("Ports", ports_text(service)),
        ("Load", "" if fields.saturation is None else formatting.share(saturation(service))),
        ("Needs", service.resources),
        ("Snapshot", service.snapshot_text()),
    ]
    return labelled_lines(entries, cells)


def _project_details(project: ProjectRow, glyphs: Glyphs, cells: int) -> list[Line]:
    entries: list[tuple[str, str | Line]] = [
        ("State", state_label(project, glyphs)),
        ("Host", project.node),
        ("Ports", ports_text(project)),
    ]
    name_cells = max(width(member.name) for member in project.members) + 2
    in_start_order = sorted(project.members, key=lambda member: member.fields.start_order or 0)
    for index, member in enumerate(in_start_order):
        name = pad(member.name, name_cells)
        line = [*daemon_lead(member, glyphs), (f" {name}", "text"), (member.fields.image or "", "soft")]
        entries.append(("Containers" if index == 0 else "", line))
    return labelled_lines(entries, cells)
