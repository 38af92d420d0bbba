"""Builds the panels of a host's details and of its agent's state."""

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Literal

from agent.protocol.lists.host_details import LOGINS
from agent.text import formatting
from agent.text.safe_text import pad, wrap
from agent.views.drawing.spans import Line
from agent.views.lists.daemons import DaemonRow, saturation
from discovery.wording import counted
from tui.model.charts.meters import labelled_meter
from tui.model.host_page import (
    engine_sections,
    host_sections,
    node_sections,
    panels,
    problems,
    selection,
)
from tui.model.host_page.content import HostState, PanelContent, text_rows, with_load_state, with_report_age
from tui.model.host_page.facts import (
    event_lines,
    host_facts,
    mark_lines,
    metric_facts,
    place_text,
)
from tui.model.host_page.report import PAGE
from tui.model.page_parts import LABEL_CELLS, MARGIN_CELLS, fact, without_margin

HOST = "host"
ENGINE = "engine"
"""The two parts of the details: the host, and its agent's own state."""
_METER_LABELS: dict[Literal["cpu", "mem", "disk"], str] = {"cpu": "cpu", "mem": "memory", "disk": "disk"}
PROBE_CELLS = 80
"""An arbitrary width, used to build a panel only to test whether it has rows."""


def _text_panel(title: str, lines: list[Line], notice: str = "", note: str = "") -> PanelContent:
    return PanelContent(title, text_rows(without_margin(lines)), note=note, notice=notice)


def _with_remarks(content: PanelContent, remarks: Mapping[str, str], cells: int) -> PanelContent:
    """Returns the panel with the text `remarks[row.key]`, if any, indented below each row."""
    rows = []
    for row in content.rows:
        parts = wrap(remarks.get(row.key, ""), cells - 4)
        below: list[Line] = [[(f"    {part}", "soft")] for part in parts if part]
        rows.append(replace(row, lines=[*row.lines, *below]))
    return replace(content, rows=rows)


def facts(host: HostState, cells: int) -> PanelContent:
    """Returns the Facts panel: the host's name, address, capacity, badges such as STALE, and the data's source."""
    row = host.row
    cells += MARGIN_CELLS
    lines = host_facts(row, host.report.page, host.page_elapsed_ms, host.now, cells)
    if row.present and not host.report.sources["logins"].is_loading:
        lines += fact("logged in", _logins_text(host), cells)
    lines += mark_lines(row, host.fleet, cells, host.glyphs)
    return with_load_state(_text_panel("Facts", lines, note=place_text(row)), host, PAGE)


def _logins_text(host: HostState) -> str:
    source = host.report.sources["logins"]
    if source.error or source.warning:
        return f"unknown: {source.error or source.warning}"
    return ", ".join(map(problems.login_text, host.report.rows(LOGINS))) or "nobody"


def vitals(host: HostState, cells: int) -> PanelContent:
    """Returns meters for CPU, memory and disk, and the other current metrics."""
    row = host.row
    lines: list[Line] = []
    for key, label in _METER_LABELS.items():
        meter = labelled_meter(row.number(key), cells - LABEL_CELLS, key, host.glyphs)
        lines.append([(pad(label, LABEL_CELLS), "soft"), *meter])
    lines += metric_facts(row, cells + MARGIN_CELLS)
    return with_load_state(
        _text_panel("Vitals", lines), replace(host, is_stale=host.is_stale or row.is_stale(host.now))
    )


def changes(host: HostState, cells: int) -> PanelContent:
    lines = without_margin(host_sections.changes_before(host.page, cells + MARGIN_CELLS))
    content = PanelContent(
        "Recent changes",
        text_rows(host.lines_with_keys(lines), host.locator("changes")),
        note="possibly the cause",
    )
    return with_load_state(content, host, PAGE)


def pending(host: HostState, cells: int) -> PanelContent:
    """Returns the panel with the agent's pending and postponed actions."""
    cells += MARGIN_CELLS
    lines = node_sections.pending_actions(host.page, host.page_elapsed_ms, cells)
    held_back = node_sections.held_back(host.page, host.page_elapsed_ms, cells)
    if held_back:
        lines += [[("HELD BACK", "head")], *held_back]
    return with_load_state(_text_panel("Pending actions", lines), host, PAGE)


def actions(host: HostState, cells: int) -> PanelContent:
    events = selection.event_rows(host.page.did)
    lines = event_lines(reversed(events), cells + MARGIN_CELLS, host.glyphs)
    return with_load_state(_text_panel("Recent actions", lines, note="newest first"), host, PAGE)


def services(host: HostState, cells: int) -> PanelContent:
    remarks = {service.id: host.with_keys(_service_remark(service, host.now)) for service in host.services}
    return _with_remarks(panels.services(host, cells), remarks, cells)


def _service_remark(service: DaemonRow, now: float) -> str:
    """Explains a service's state. For a daemon, adds its health, restarts, load, reserved resources and status line."""
    if service.kind != "daemon":
        return service.detail(now)
    restarts = service.fields.restarts
    load = saturation(service)
    figures = [
        counted(round(restarts), "restart") if restarts else "",
        f"load {formatting.share(load)}" if load is not None else "",
        f"needs {service.resources}" if service.resources else "",
        service.status,
    ]
    summary = ", ".join(filter(None, figures))
    return "; ".join(filter(None, (service.detail(now), service.health, summary)))


def disks(host: HostState, cells: int) -> PanelContent:
    remarks = {disk.id: host.with_keys(disk.reason) for disk in selection.disks(host.report)}
    return _with_remarks(panels.disks(host, cells, with_sizes=True), remarks, cells)


def checks(host: HostState, cells: int) -> PanelContent:
    """Returns the Checks panel with each check's target and state below its row.

    The panel also says how many other checks the host probes.
    """
    content = panels.checks(host, cells)
    remarks = {}
    for check in (row.check for row in content.rows if row.check):
        state = f"{check.state} for {formatting.age(check.age_ms(host.now))}"
        remarks[check.id] = "; ".join(filter(None, (check.fields.target, state, check.detail(host.now))))
    others = len(host.report.checks()) - len(content.rows)
    if others:
        content = replace(content, detail=f"probes {counted(others, 'other check')}")
    return _with_remarks(content, remarks, cells)


def hardware(host: HostState, cells: int) -> PanelContent:
    lines = without_margin(host_sections.hardware(host.report, cells + MARGIN_CELLS, host.glyphs))
    content = PanelContent(
        "Hardware",
        text_rows(host.lines_with_keys(lines), host.locator("hardware")),
        notice="No drives or sensors",
    )
    return panels.with_list_state(content, host, "hardware")


def patches(host: HostState, cells: int) -> PanelContent:
    lines = without_margin(host_sections.patch_lines(host.report, cells + MARGIN_CELLS))
    rows = [*panels.image_rows(host), *text_rows(host.lines_with_keys(lines), host.locator("patches"))]
    content = PanelContent("Patches", rows, notice="Not read yet")
    return panels.with_list_state(content, host, "patches")


def agent(host: HostState, cells: int) -> PanelContent:
    cells += MARGIN_CELLS
    lines = engine_sections.agent_facts(host.row, host.page, host.fleet, host.page_elapsed_ms, cells)
    lines += mark_lines(host.row, host.fleet, cells, host.glyphs)
    lines += node_sections.backpressure(host.page, cells)
    return with_load_state(_text_panel("Agent", lines), host, PAGE)


def _agent_panel(title: str, lines: list[Line], host: HostState) -> PanelContent:
    content = _text_panel(title, lines, "None")
    return with_load_state(content, host, PAGE) if host.row.present else with_report_age(content, host, None)


def peers(host: HostState, cells: int) -> PanelContent:
    return _agent_panel(
        "Other nodes", node_sections.peers(host.page, cells + MARGIN_CELLS, host.glyphs), host
    )


def copies(host: HostState, cells: int) -> PanelContent:
    return _agent_panel("Copies", node_sections.replicas(host.page, cells + MARGIN_CELLS, host.glyphs), host)


def avoided(host: HostState, cells: int) -> PanelContent:
    lines = node_sections.avoided_peers(host.page, host.page_elapsed_ms, cells + MARGIN_CELLS)
    return _agent_panel("Avoided nodes", lines, host)


def decisions(host: HostState, cells: int) -> PanelContent:
    received = host.page.data  # the panel prints every key, including those of later versions
    emitted = received.get("recently_emitted")
    is_still_pending = emitted == received.get("wants")
    lines = [] if is_still_pending else engine_sections.item_lines(emitted, cells + MARGIN_CELLS)
    return _agent_panel("Recent decisions", lines, host)


def counters(host: HostState, cells: int) -> PanelContent:
    return _agent_panel("Counters since startup", node_sections.stats(host.page, cells + MARGIN_CELLS), host)


def refused(host: HostState, cells: int) -> PanelContent:
    lines = engine_sections.item_lines(host.page.counters, cells + MARGIN_CELLS)
    return _agent_panel("Refused or dropped", lines, host)


BUILDERS: dict[str, dict[str, Callable[[HostState, int], PanelContent]]] = {
    HOST: {
        "problems": problems.problems,
        "changes": changes,
        "report": panels.last_report,
        "pending": pending,
        "events": panels.events,
        "vitals": vitals,
        "services": services,
        "disks": disks,
        "hardware": hardware,
        "checks": checks,
        "patches": patches,
        "processes": panels.processes,
        "failures": panels.failures,
        "actions": actions,
        "facts": facts,
    },
    ENGINE: {
        "agent": agent,
        "peers": peers,
        "copies": copies,
        "avoided": avoided,
        "decisions": decisions,
        "counters": counters,
        "refused": refused,
    },
}
"""The panels of each part by name, in the order in which `qd node` prints them: problems and their causes first."""
PANELS = BUILDERS[HOST] | BUILDERS[ENGINE]
_OPTIONAL = ("changes", "pending", "actions", "copies", "avoided", "decisions")
"""Panels that are empty on most hosts."""


def omitted_panels(host: HostState) -> set[str]:
    """Returns the names of the panels to hide, because they are empty or don't apply to the host.

    For an offline host, the panel with its last report replaces the panels for vitals and processes.
    """
    empty = {name for name in _OPTIONAL if not PANELS[name](host, PROBE_CELLS).rows}
    return empty | ({"report"} if host.row.present else {"vitals", "processes"})
