"""Formats the agent's internal state for a node's page: its connection, build, decisions and counters."""

from collections.abc import Mapping

from agent.text import formatting
from agent.text.formatting import finite_number
from agent.text.safe_text import pad, shorten
from agent.views.drawing.spans import Line
from agent.views.fleet.fleet_state import Fleet
from agent.views.fleet.node_row import NodeRow
from discovery.text import clean
from tui.model.host_page import node_sections
from tui.model.host_page.node_details import Code, NodeDetails
from tui.model.page_parts import column_cells, fact

RECENT_ITEMS_MAX = 50


def agent_facts(row: NodeRow, page: NodeDetails, fleet: Fleet, passed_ms: float, cells: int) -> list[Line]:
    """Returns labelled lines for the agent's connection, id, build, daemons and failures."""
    lines = _connection_facts(row, fleet, cells)
    lines += fact("id", row.id, cells)
    lines += fact("build", _build_text(row, fleet), cells, "hot" if row.runs_old_code else "text")

    numbers = [("start", row.fields.incarnation), ("protocol", row.fields.wire)]
    version = ", ".join(f"{label} {number:.0f}" for label, number in numbers if number is not None)
    lines += fact("version", version, cells)
    if row.daemons is not None:
        running, total = row.daemons
        lines += fact("daemons", f"{running} of {total} running" if total else "none", cells)
    failures = row.fields.failures
    lines += fact("failures", formatting.UNKNOWN if failures is None else f"{failures:.0f}", cells)
    return lines + _code_facts(page.code, cells) + _empty_section_facts(row, page, passed_ms, cells)


def _connection_facts(row: NodeRow, fleet: Fleet, cells: int) -> list[Line]:
    """Returns lines with the node's round-trip time, and how the connected agent learned of the node.

    For a node of another mesh, adds the route to the node that publishes that mesh.
    """
    if not row.is_remote:
        rtt_ms = None if row.state == "dead" else row.fields.rtt_ms
        source = "its mesh" if row.fields.source == "gossip" else row.fields.source
        return fact("round trip", formatting.rtt(rtt_ms), cells) + fact("known from", source, cells)

    mesh = fleet.mesh_of(row)
    route = mesh.path_text() if mesh else ""
    publisher = mesh.publisher if mesh else ""
    return [
        *fact("round trip", f"{formatting.UNKNOWN}, not measured: the node is in another mesh", cells),
        *fact("reached", f"{route} to the publisher of its mesh" if route else "", cells),
        *fact("known from", publisher or "no publisher now", cells),
    ]


def _build_text(row: NodeRow, fleet: Fleet) -> str:
    freshness = {True: "fresh", False: "stale", None: "installed version not known"}[row.fields.fresh]
    text = f"{row.fields.build or formatting.UNKNOWN}, {freshness}"
    connected_node = fleet.rows.get(fleet.my_id)
    if connected_node is not None and row.fields.build not in (None, connected_node.fields.build):
        text += f"; differs from the build of {connected_node.name}"
    return text


def _code_facts(code: Code | None, cells: int) -> list[Line]:
    """Returns lines with the folder and version of the agent's installation, and any other installations on the host."""
    if code is None:
        return []
    lines = fact("code", f"{code.folder}, {code.version or 'of unknown version'}", cells)
    if code.others:
        lines += fact("", f"another copy is installed in {', '.join(code.others)}", cells, "hot")
    return lines


def _empty_section_facts(row: NodeRow, page: NodeDetails, passed_ms: float, cells: int) -> list[Line]:
    """Returns a placeholder line, such as `maintenance  none`, for each empty section of the node's page.

    Returns no lines unless the data comes from the running node itself.
    """
    if page.reporter != row.name or page.last_vitals is not None:
        return []
    parts = (
        ("maintenance", node_sections.maintenance(page, passed_ms, cells), "none"),
        ("to do", page.wants, "only what is held back" if page.held_back else "nothing"),
        ("held back", page.held_back, "nothing"),
        ("copies", page.replicas, "none"),
        ("avoids", page.avoid_list, "no node"),
        ("failed", page.recent_failures, "no daemon or action of the agent"),
    )
    lines: list[Line] = []
    for label, content, placeholder in parts:
        if not content:
            lines += fact(label, placeholder, cells)
    return lines


def item_lines(value: object, cells: int) -> list[Line]:
    """Returns a line for each key of a mapping, or for each of the last items of a list."""
    lines: list[Line] = []
    if isinstance(value, Mapping):
        key_cells = column_cells(map(clean, value), 28)
        for key, field_value in value.items():
            text = shorten(_value_text(key, field_value), cells - key_cells - 4)
            lines.append([(" " + pad(clean(key), key_cells) + "  ", "soft"), (text, "text")])
        return lines
    if not isinstance(value, list):
        return []
    for item in value[-RECENT_ITEMS_MAX:]:
        if isinstance(item, Mapping):
            text = "  ".join(
                f"{clean(key)} {_value_text(key, field_value)}"
                for key, field_value in item.items()
                if field_value not in (None, "", [], {})
            )
        else:
            text = clean(item)
        lines += node_sections.wrapped(text, cells)
    return lines


def _value_text(key: object, value: object) -> str:
    """Formats a value of any type. A number whose key ends in `_ms` becomes a date or a duration."""
    number = finite_number(value)
    if number is not None and str(key) in ("at_ms", "emitted_at_ms"):
        return formatting.date(number, year=False)
    if number is not None and str(key).endswith("rtt_ms"):
        return formatting.rtt(number)
    if number is not None and str(key).endswith("_ms"):
        return formatting.elapsed(number) if number < 10_000 else formatting.age(number)
    if isinstance(value, Mapping):
        return ", ".join(f"{clean(name)} {_value_text(name, item)}" for name, item in value.items())
    if isinstance(value, (list, tuple)):
        return ", ".join(_value_text("", part) for part in value)
    return formatting.UNKNOWN if value is None else clean(value)
