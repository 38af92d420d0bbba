"""Builds the content of the host page's panels for a given width."""

from collections.abc import Sequence
from dataclasses import replace

from agent.protocol.lists.failures import FAILURES
from agent.protocol.lists.images import IMAGES
from agent.protocol.lists.problem import worst
from agent.protocol.lists.processes import PROCESSES
from agent.text import formatting
from agent.text.quantities import size_text
from agent.text.safe_text import elide, pad, wrap
from agent.views.drawing.cells import load_role
from agent.views.drawing.spans import Line, fit
from agent.views.events.logs import LogLine
from agent.views.lists.checks import STATES, CheckRow, took_text, uptime_text
from agent.views.lists.daemon_columns import daemon_lead
from agent.views.lists.daemons import DaemonRow
from agent.views.lists.disks import DiskRow
from agent.views.lists.failures import FailureRow
from agent.views.lists.hardware import VERDICTS
from agent.views.lists.patches import PatchRow
from agent.views.lists.plumbing import is_plumbing
from agent.views.tables.table import CellContext
from discovery.wording import counted
from tui.model.charts.failure_ring import failure_lines, group_failures
from tui.model.charts.meters import labelled_meter
from tui.model.charts.plot_point import PlotPoint, usage_lines
from tui.model.charts.uptime_bar import uptime_bar
from tui.model.host_page import facts, selection
from tui.model.host_page.content import (
    HostState,
    PanelContent,
    PanelRow,
    text_rows,
    with_load_state,
    with_report_age,
)
from tui.model.host_page.host_sections import image_summary
from tui.model.host_page.last_seen import last_seen
from tui.model.host_page.processes import process_lines, service_of_process
from tui.model.host_page.report import PAGE
from tui.model.page_parts import MARGIN_CELLS, column_cells, name_cell, without_margin
from tui.model.services.compose_projects import ProjectRow, group_by_project, project_id

SERVICE_NAME_CELLS = 14
"""Optional columns are dropped before names get narrower than this."""
SERVICE_NAME_MAX_CELLS = 32
_SERVICE_COLUMNS = {"KIND": 9, "STATE": 17, "CPU": 4, "MEMORY": 6, "RESTARTS": 8, "IMAGE": 22}
_DROP_ORDER = ("IMAGE", "RESTARTS", "KIND", "MEMORY", "CPU")
_RIGHT_ALIGNED = ("CPU", "MEMORY", "RESTARTS")
REASON_LINES_MAX = 3
LONG_NOTE_CELLS = 42
METER_MAX_CELLS = 36
UPTIME_BAR_CELLS = (48, 24, 12)
"""Possible widths of an uptime bar. At these widths, all cells of a bar cover equally long periods."""


def _with_page_state(content: PanelContent, host: HostState, name: str) -> PanelContent:
    """Adds the loading or error state to a panel whose data comes from the node's details and the list `name`.

    For an offline host, labels the panel with the age of its data.
    """
    if host.row.present:
        return with_load_state(content, host, PAGE, name)
    if host.report.is_from_last_report(name):
        return with_report_age(content, host, host.report.last_seen.age_ms, is_reported=True)
    source = host.report.sources[name]
    if source.rows or source.received is not None:  # the console's own rows don't have the page's age
        return with_report_age(content, host, None, is_reported=True)
    return with_report_age(content, host, host.page.age_ms)


def with_list_state(content: PanelContent, host: HostState, *lists: str) -> PanelContent:
    """Adds the loading or error state to a panel whose data comes from the named lists, such as `disks`.

    For an offline host, labels the panel with the age of the host's last report instead.
    """
    if host.row.present:
        return with_load_state(content, host, *lists)
    return with_report_age(content, host, host.report.last_seen.age_ms)


def services(host: HostState, cells: int) -> PanelContent:
    """Returns the Services panel: daemons, systemd units, and containers grouped by Compose project."""
    shown = [service for service in host.services if host.shows_system_units or not is_plumbing(service)]
    name_cells, columns = _service_columns(shown, cells)

    def aligned(values: dict[str, tuple[str, str]]) -> Line:
        line: Line = []
        for title, title_cells in columns.items():
            text, role = values[title]
            text = text.rjust(title_cells) if title in _RIGHT_ALIGNED else name_cell(text, title_cells)
            line.append((f"  {text}", role))
        return line

    rows = []
    for service in group_by_project(shown):
        line = _service_name(service, host, name_cells) + aligned(_service_values(service, host.now))
        rows.append(PanelRow(service.id, [line], service=service))
    header = [
        (pad("  NAME", name_cells + 2), "head"),
        *aligned({title: (title, "head") for title in columns}),
    ]
    hidden = len(host.services) - len(shown)
    hidden_text = counted(hidden, "system unit") if cells >= LONG_NOTE_CELLS else hidden
    note = f"{hidden_text} hidden" if hidden else "failed first"
    notice = "Only system units" if hidden else "No services"
    content = PanelContent("Services", rows, str(len(shown)), note, header=header, notice=notice)
    content = _with_page_state(content, host, "services")
    return replace(content, warning=content.warning or host.report.sources["services"].note)


def _service_columns(shown: Sequence[DaemonRow], cells: int) -> tuple[int, dict[str, int]]:
    """Returns (width of the name column, widths of the other columns that fit, by title)."""
    columns = dict(_SERVICE_COLUMNS)
    if not any(service.fields.image for service in shown):
        del columns["IMAGE"]

    def room_for_names() -> int:
        return cells - 2 - sum(each + 2 for each in columns.values())

    for title in _DROP_ORDER:
        if room_for_names() < SERVICE_NAME_CELLS:
            columns.pop(title, None)
    return min(SERVICE_NAME_MAX_CELLS, max(8, room_for_names())), columns


def _service_name(service: DaemonRow, host: HostState, cells: int) -> Line:
    is_project = isinstance(service, ProjectRow)
    indent = "  " if project_id(service) and not is_project else ""
    name = name_cell(service.name.removesuffix(".service"), cells - len(indent))
    return [
        (indent, "text"),
        *daemon_lead(service, host.glyphs),
        (f" {name}", "title" if is_project else "text"),
    ]


def _service_values(service: DaemonRow, now: float) -> dict[str, tuple[str, str]]:
    fields = service.fields
    state = service.word
    if service.is_unhealthy and not isinstance(service, ProjectRow):
        state = service.health_word
    age_ms = service.age_ms(now)
    # The age of a paused container is that of its start.
    if age_ms is not None and not service.is_lost and not service.is_paused:
        state += f" {formatting.age(age_ms)}"
    return {
        "KIND": (service.kind, "soft"),
        "STATE": (state, "text" if service.role == "alive" else service.role),
        "CPU": ("" if fields.cpu is None else formatting.share(fields.cpu), load_role(fields.cpu)),
        "MEMORY": (size_text(int(fields.mem_bytes)) if fields.mem_bytes else "", "text"),
        "RESTARTS": (
            "" if fields.restarts is None else f"{fields.restarts:.0f}",
            "text" if fields.restarts else "soft",
        ),
        "IMAGE": (fields.image or "", "soft"),
    }


def processes(host: HostState, cells: int) -> PanelContent:
    """Returns the Processes panel. Each row refers to its process's service, so that selecting it shows that log."""
    if host.row.present:
        listed = host.report.rows(PROCESSES)
    else:
        listed = PROCESSES.decode(host.report.last_seen.processes or ())
    lines = process_lines(listed, cells, host.glyphs)
    rows = []
    for process, line in zip(listed, lines[1:], strict=False):
        row = PanelRow(f"process {process.pid}", [line])
        if host.row.present:
            service = service_of_process(process, host.services)
            row = replace(row, service=service, process=process)
        rows.append(row)
    header = lines[0] if lines else []
    content = PanelContent("Processes", rows, note="busiest first", header=header, notice="No processes")
    return with_list_state(content, host, "processes")


def disks(host: HostState, cells: int, *, with_sizes: bool = False) -> PanelContent:
    """Returns the Disks panel: a usage meter for each file system, and one line for the physical drives.

    An offline host shows the file systems from its last report. `with_sizes` adds the total size of each.
    """
    if host.row.present:
        file_systems = selection.disks(host.report)
    else:
        reported = host.report.last_seen.disks
        file_systems = [DiskRow({"mount": disk.path, "used": disk.used}, 0.0) for disk in reported]
    name_cells = column_cells((disk.name for disk in file_systems), max(6, cells // 3))
    size_cells = 25 if with_sizes else 15
    meter_cells = max(4, min(METER_MAX_CELLS, cells - name_cells - size_cells))
    rows = []
    for disk in file_systems:
        line: Line = [(f"{name_cell(disk.name, name_cells)}  ", "text")]
        line += labelled_meter(disk.fields.used, meter_cells, "disk", host.glyphs)
        if disk.fields.free_bytes is not None:
            line += [(f" {size_text(disk.fields.free_bytes):>7}", "text"), (" free", "soft")]
        if with_sizes and disk.fields.size_bytes is not None:
            line.append((f" of {size_text(disk.fields.size_bytes)}", "soft"))
        if disk.fields.state not in ("", "ok"):
            line.append((f"  {worst(disk.problems).status}", "warn"))
        rows.append(PanelRow(disk.id, [line], link_target=disk.link_target() if host.row.present else None))
    drives = _drives(host) if host.row.present else []
    if drives:
        rows.append(PanelRow("drives", [drives], link_target=host.locator("hardware")))
    return with_list_state(PanelContent("Disks", rows, notice="No file systems"), host, "disks", "hardware")


def _drives(host: HostState) -> Line:
    line: Line = []
    for device in selection.devices(host.report):
        if device.fields.kind == "sensor":
            continue
        if line:
            line.append(("   ", "text"))
        line += VERDICTS.lead(device, CellContext(glyphs=host.glyphs))
        line.append((f" {device.name.removeprefix('/dev/')}", "text"))
        if device.fields.temperature is not None:
            line.append((f" {device.fields.temperature:.0f}°C", "soft"))
    return line


def checks(host: HostState, cells: int) -> PanelContent:
    """Returns the Checks panel, with an uptime bar for each check that the host owns or sees failing."""
    shown = selection.host_checks(host.report.checks(), host.row.id)
    name_cells = column_cells((check.name for check in shown), max(6, cells // 4))
    bar_cells = next((each for each in UPTIME_BAR_CELLS if each <= cells * 0.45), UPTIME_BAR_CELLS[-1])
    has_results = cells - name_cells - bar_cells >= 24
    rows = []
    for check in shown:
        line = [
            *STATES.lead(check, CellContext(glyphs=host.glyphs)),
            (f" {name_cell(check.name, name_cells)}  ", "text"),
            *uptime_bar(check.fields.recent, bar_cells),
            (f" {uptime_text(check.fields.uptime):>7}", "text"),
        ]
        if has_results:
            line.append((f"  {_check_result(check, host.now)}", "soft" if check.state == "up" else "text"))
        rows.append(PanelRow(check.id, [line], check=check, link_target=host.locator("checks")))
    note = "last 12h, uptime ≤30d" if rows else ""
    return with_load_state(PanelContent("Checks", rows, note=note, notice="No checks"), host, "checks")


def _check_result(check: CheckRow, now: float) -> str:
    has_timing = check.state == "up" and check.fields.took_ms is not None
    return check.detail(now) or (took_text(check.fields.took_ms) if has_timing else check.state)


def patches(host: HostState, cells: int) -> PanelContent:
    """Returns the pending upgrades, and whether the host needs a reboot."""
    listed = host.report.sources["patches"].rows
    if not listed or not host.row.present:
        return with_list_state(
            PanelContent("Patches", image_rows(host), notice="Not read yet"), host, "patches"
        )
    row = PatchRow(listed[0], 0.0)
    lines = [_pending_patches(row)]
    if row.fields.reboot_needed:
        lines.append([("Reboot needed", "warn")])
    elif row.fields.reboot_needed is not None:
        lines.append([("No reboot needed", "soft")])
    lines += [[(part, "text")] for remark in row.remarks for part in wrap(remark, cells)]
    age_ms = row.fields.lists_age_ms
    note = "" if age_ms is None else f"checked {formatting.age(age_ms)} ago"
    rows = [*image_rows(host), *text_rows(lines, host.locator("patches"))]
    return with_list_state(PanelContent("Patches", rows, note=note), host, "patches")


def image_rows(host: HostState) -> list[PanelRow]:
    """Returns a row that counts the host's pending image updates and opens the Images view; none without such data."""
    summary = image_summary(host.report.rows(IMAGES))
    if not summary:
        return []
    return [PanelRow("images", [[(summary.capitalize(), "text")]], link_target=host.locator("images"))]


def _pending_patches(row: PatchRow) -> Line:
    pending = row.fields.pending
    if not pending:
        return [(row.headline.capitalize(), "text")]
    line: Line = [(counted(pending, "package"), "text")]
    names = row.names
    if row.fields.security:
        line += [(", ", "text"), (f"{row.fields.security} security", "warn")]
        names = [package.name for package in row.fields.packages if package.security]
    elif row.fields.security is None:
        line.append((", security fixes unknown", "soft"))
    if names:
        line.append((f": {', '.join(names)}", "text"))
    return line


def failures(host: HostState, cells: int) -> PanelContent:
    """Returns the Failures panel. An action on one of its rows, such as restart, applies to the service that failed."""
    recent = _failure_rows(host)
    groups = group_failures(recent)
    rows = []
    for group, line in zip(
        groups, failure_lines(groups, host.now, host.wall_ms, cells, host.glyphs), strict=True
    ):
        service = _failed_service(group.newest, host.services)
        link_target = None if service else host.locator("failures")
        lines = _with_whole_reason(line, group.reason, cells)
        key = f"{group.newest.source} {group.newest.action} {group.subject} {group.reason}"
        rows.append(PanelRow(key, lines, service=service, link_target=link_target))
    content = PanelContent("Failures", rows, str(len(recent)) if recent else "", notice="No recent failures")
    return _with_page_state(content, host, "failures")


def _failure_rows(host: HostState) -> list[FailureRow]:
    report = host.report
    source = report.sources["failures"]
    listed = []
    if not report.is_from_last_report("failures"):
        listed = [
            FailureRow(row, source.received or 0.0)
            for row in FAILURES.decode(source.rows)
            if row.node_id == host.row.id
        ]
    received_wall_ms = host.wall_ms - host.page_elapsed_ms
    return selection.failures(host.page, listed, report.sources[PAGE].received or 0.0, received_wall_ms)


def _failed_service(failure: FailureRow, services: Sequence[DaemonRow]) -> DaemonRow | None:
    """Returns the service that `failure` is about, or None.

    Compares the kind as well as the name, because a daemon, a container and a stored file may share a name.
    """
    named = [service for service in services if service.name == failure.target]
    if failure.source == "oom":  # reported without the kind of service
        return named[0] if len(named) == 1 else None
    kind = "daemon" if failure.action.endswith("_daemon") else failure.source
    return next((service for service in named if service.kind == kind), None)


def _with_whole_reason(line: Line, reason: str, cells: int) -> list[Line]:
    """Returns the lines for a failure. If `line` truncates `reason`, the reason is wrapped below it instead."""
    time, subject, (shown_reason, _), (suffix, suffix_role) = line
    if shown_reason == reason:
        return [line]
    parts = wrap(reason, cells - 2)[:REASON_LINES_MAX]
    return [[time, subject, (suffix.lstrip(), suffix_role)], *([(f"  {part}", "text")] for part in parts)]


def events(host: HostState, cells: int) -> PanelContent:
    """Returns the events that led to the host's state."""
    state_events = selection.state_events(host.row, host.page, host.fleet)
    lines = without_margin(facts.event_lines(state_events, cells + MARGIN_CELLS, host.glyphs))
    content = PanelContent("Events", text_rows(lines, host.locator("events")), notice="No recent events")
    return with_load_state(content, host, PAGE)


def last_report(host: HostState, cells: int) -> PanelContent:
    """Returns the last metrics, log lines, processes and commands of an offline host."""
    lines = without_margin(last_seen(host.page.last_seen, cells + MARGIN_CELLS, host.glyphs))
    return with_list_state(PanelContent("Last report", text_rows(lines)), host)


def usage(host: HostState, point: PlotPoint, cells: int) -> PanelContent:
    """Returns a panel with the services that used the most CPU and memory at the time selected in the charts."""
    time, note, lines = usage_lines(point, host.wall_ms, cells, host.glyphs)
    header: Line = [(" CPU   MEMORY  SERVICE", "head")]
    return PanelContent(
        "Top services", text_rows(lines), f"at {time}", note, header=header, notice=point.note
    )


def log_rows(lines: Sequence[LogLine], service: DaemonRow | None, wall_ms: float) -> list[PanelRow]:
    """Returns a panel row for each log line. For a Compose project, each row also names the container that wrote it."""
    members = service.members if isinstance(service, ProjectRow) else []
    name_cells = column_cells((member.name for member in members), 20)
    rows = []
    for each in lines:
        line: Line = [(f"{formatting.moment(each.at_ms, wall_ms)} ", "soft")]
        if members:
            line += fit(
                [(elide(each.source.daemon.removeprefix("container:"), name_cells), "info")], name_cells + 1
            )
        rows.append(PanelRow(each.id, [[*line, (each.message, each.role)]], service=service))
    return rows
