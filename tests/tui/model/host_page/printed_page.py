"""Prints the host page from canned responses."""

from typing import Any

from agent.protocol.lists import LISTS
from agent.protocol.lists.host_details import LOGINS
from agent.text.formatting import mappings
from agent.views.drawing.glyphs import UNICODE
from agent.views.fleet.fleet_state import Fleet
from tests.tui.console.fake_nodes import first_frame
from tui.model.host_page.content import HostState
from tui.model.host_page.details import ENGINE, HOST
from tui.model.host_page.node_details import NodeDetails
from tui.model.host_page.report import PAGE, SOURCES, HostReport, Source
from tui.model.host_page.text_page import page_text

CELLS = 100

SPECS = {**LISTS, LOGINS.name: LOGINS}


def host_state(node: dict[str, Any], page: dict[str, Any], passed_ms: float = 0.0) -> HostState:
    """Returns the state `passed_ms` after all responses arrived. `page` may also have lists, such as `disks`."""
    fleet = Fleet()
    fleet.fold(first_frame([node]), 0.0)
    report = HostReport(node["id"])
    report.page = NodeDetails.decode(page)
    for name in SOURCES:
        if fleet.rows[node["id"]].present or name in (PAGE, "checks"):
            report.update(name, Source(SPECS[name].decode(mappings(page.get(name))), 0.0))
    return HostState(fleet.rows[node["id"]], report, fleet, passed_ms / 1000, 1.8e12, UNICODE)


def printed_page(node: dict[str, Any], page: dict[str, Any], passed_ms: float = 0.0) -> str:
    return page_text(host_state(node, page, passed_ms), (HOST, ENGINE), CELLS)
