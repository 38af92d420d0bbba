"""Shows the agent's own state on a node's page: its build, links, copies and counters."""

from __future__ import annotations

from collections.abc import Mapping

from agent.core import formatting
from agent.core.api.node_page import NodePage
from agent.core.formatting import finite_number
from agent.core.safe_text import clean, pad, shorten, width
from agent.views.fleet import Fleet
from agent.views.glyphs import Glyphs
from agent.views.node_row import NodeRow
from agent.views.spans import Line
from tui.model.host_page import node_sections
from tui.model.page_parts import fact


def agent_facts(row: NodeRow, document: NodePage, fleet: Fleet, passed_ms: float, cells: int) -> list[Line]:
    """Returns a line for each fact about the agent. For a node of another mesh also the publisher and the path to it."""
    lines: list[Line] = []
    if row.is_remote:
        lines += fact("round trip", f"{formatting.UNKNOWN}, not measured: the node is in another mesh", cells)
        mesh = fleet.mesh_of(row)
        by = mesh.publisher if mesh else ""
        lines += fact(
            "reached",
            f"{mesh.path_text()} to the publisher of its mesh" if mesh and mesh.path_text() else "",
            cells,
        )
        lines += fact("known from", by or "no publisher now", cells)
    else:
        lines += fact("round trip", formatting.rtt(None if row.state == "dead" else row.fields.rtt_ms), cells)
        seen = "its mesh" if row.fields.source == "gossip" else row.fields.source
        lines += fact("known from", seen, cells)
    lines += fact("id", row.id, cells)
    judged = row.fields.fresh
    fresh = "fresh" if judged is True else "stale" if judged is False else "installed version not known"
    me = fleet.rows.get(fleet.my_id)
    if me is not None and row.fields.build not in (None, me.fields.build):
        fresh += f"; differs from the build of {me.name}"
    lines += fact(
        "build",
        f"{row.text('build') or formatting.UNKNOWN}, {fresh}",
        cells,
        "hot" if row.runs_old_code else "text",
    )
    numbers = [("start", row.fields.incarnation), ("protocol", row.fields.wire)]
    version = ", ".join(f"{word} {figure:.0f}" for word, figure in numbers if figure is not None)
    lines += fact("version", version, cells)
    if row.daemons is not None:
        running, total = row.daemons
        lines += fact("daemons", f"{running} of {total} running" if total else "none", cells)
    failures = row.fields.failures
    lines += fact("failures", formatting.UNKNOWN if failures is None else f"{failures:.0f}", cells)
    return lines + _code_facts(document, cells) + _empty_parts(row, document, passed_ms, cells)


def _code_facts(document: NodePage, cells: int) -> list[Line]:
    """Returns the folder and version of the node's code, and any other copies on its host."""
    code = document.get("code")
    if not isinstance(code, Mapping):
        return []
    version = clean(code.get("version")) or "of unknown version"
    lines = fact("code", f"{clean(code.get('folder'))}, {version}", cells)
    others = code.get("others")
    copies = [clean(folder) for folder in others] if isinstance(others, list | tuple) else []
    if copies:
        lines += fact("", f"another copy is installed in {', '.join(copies)}", cells, "hot")
    return lines


def _empty_parts(row: NodeRow, document: NodePage, passed_ms: float, cells: int) -> list[Line]:
    """Returns a line for each section that has no content, if the node itself has answered."""
    by = clean(document.get("told_by")) or clean(document.get("answered_by"))
    if by != row.name or document.get("last_vitals") is not None:
        return []
    parts = (
        ("maintenance", node_sections.maintenance(document, passed_ms, cells), "none"),
        (
            "to do",
            document.get("wants"),
            "only what is held back" if document.get("held_back") else "nothing",
        ),
        ("held back", document.get("held_back"), "nothing"),
        ("copies", document.get("replicas"), "none"),
        ("avoids", document.get("avoid_list"), "no node"),
        ("failed", document.get("recent_failures"), "no daemon or action of the agent"),
    )
    return [line for label, content, none in parts if not content for line in fact(label, none, cells)]


def sections(
    document: NodePage, passed_ms: float, cells: int, glyphs: Glyphs
) -> list[tuple[str, list[Line]]]:
    """Returns the title and the lines of each section."""
    emitted = document.get("recently_emitted")
    return [
        ("copies", node_sections.replicas(document, cells, glyphs)),
        ("avoided nodes", node_sections.avoided(document, passed_ms, cells)),
        ("recent decisions", _items(emitted, cells) if emitted != document.get("wants") else []),
        ("other nodes", node_sections.peers(document, cells, glyphs)),
        ("counters since startup", node_sections.stats(document, cells)),
        ("refused or dropped", _items(document.get("counters"), cells)),
    ]


def _items(value: object, cells: int) -> list[Line]:
    """Returns a line for each item or figure."""
    lines: list[Line] = []
    if isinstance(value, Mapping):
        wide = min(28, max((width(clean(key)) for key in value), default=0))
        for key, given in value.items():
            lines.append(
                [
                    (" " + pad(clean(key), wide) + "  ", "soft"),
                    (shorten(_scalar(key, given), cells - wide - 4), "text"),
                ]
            )
        return lines
    if not isinstance(value, list):
        return []
    for item in value[-50:]:
        if isinstance(item, Mapping):
            text = "  ".join(
                f"{clean(key)} {_scalar(key, given)}"
                for key, given in item.items()
                if given not in (None, "", [], {})
            )
        else:
            text = clean(item)
        lines += node_sections.wrapped(text, cells)
    return lines


def _scalar(key: object, value: object) -> str:
    """Returns a value as text: milliseconds as ages, the rest as it is."""
    figure = finite_number(value)
    if figure is not None and str(key) in ("at_ms", "emitted_at_ms"):
        return formatting.date(figure, year=False)
    if figure is not None and str(key).endswith("rtt_ms"):
        return formatting.rtt(figure)
    if figure is not None and str(key).endswith("_ms"):
        return formatting.elapsed(figure) if figure < 10_000 else formatting.age(figure)
    if isinstance(value, Mapping):
        return ", ".join(f"{clean(k)} {_scalar(k, v)}" for k, v in value.items())
    if isinstance(value, (list, tuple)):
        return ", ".join(_scalar("", part) for part in value)
    return formatting.UNKNOWN if value is None else clean(value)
