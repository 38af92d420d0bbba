"""Prints the panels of the host page one below the other, for `qd node` and the clipboard."""

from collections.abc import Iterable

from agent.text import formatting
from agent.text.safe_text import wrap
from agent.views.drawing.spans import Line, line_text
from agent.views.fleet.node_detail import node_detail
from tui.model.host_page import details, facts
from tui.model.host_page.content import HostState, PanelContent
from tui.model.page_parts import section


def page_text(host: HostState, parts: Iterable[str], cells: int, *, for_scripts: bool = False) -> str:
    """Returns the host page as plain text: the host's name and state, then the panels of `parts` (HOST, ENGINE or both).

    With `for_scripts`, the state is spelled as in filters and JSON, such as `alive` instead of `problem`.
    """
    row = host.row
    if for_scripts:
        state = f"{host.glyphs.state(row.role)} {row.word} {formatting.age(row.since_ms(host.now))}"
    else:
        state = facts.state_text(row, host.now, host.glyphs)
    lines = [row.name, f"{state}   {facts.place_text(row)}"]
    reason = node_detail(row, host.now, host.fleet.mesh_of(row))
    if reason:
        lines += [f"  {part}" for part in wrap(reason, cells - 4)]

    omitted = details.omitted_panels(host)
    for part in parts:
        panels = [build(host, cells) for name, build in details.BUILDERS[part].items() if name not in omitted]
        for panel in panels:
            if panel.notice_kind != "loading":
                lines += ["", *_panel_lines(panel, host, cells)]
    return "\n".join(line.rstrip() for line in lines)


def _panel_lines(panel: PanelContent, host: HostState, cells: int) -> list[str]:
    remarks = ", ".join(filter(None, map(_plain, (panel.detail, panel.note))))
    title = f"{panel.title} ({remarks})" if remarks else panel.title
    lines = [line_text(section(title, cells, host.glyphs)).lstrip()]
    if panel.rows and panel.header:
        lines.append(line_text(panel.header))
    lines += [line_text(line) for row in panel.rows for line in row.lines]
    if not panel.rows:
        lines += wrap(panel.notice or "None", cells)
    if panel.warning:
        lines += wrap(f"! {panel.warning}", cells)
    return lines


def _plain(text: str | Line) -> str:
    return text if isinstance(text, str) else line_text(text)
