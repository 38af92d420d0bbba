"""Defines the operators view: the keys that are authorized for a mesh, followed by the revoked ones."""

from agent.protocol.lists.operators import ADDED, COPIED, MESH, OPERATORS, OWN, ListedOperator, Revocation
from agent.text.formatting import date
from agent.text.safe_text import elide
from agent.views.tables.list_view import Fields, ListRow, list_view
from agent.views.tables.table import Column, text_cell, text_column
from agent.views.tables.view_spec import PolledView

type OperatorRow = ListRow[ListedOperator]
SOURCES = {
    MESH: "its copy of the list",
    OWN: "its own key",
    ADDED: "authorized_operators",
    COPIED: "copied from another host",
}
"""Shown in place of the granting operator, for a key that only one host accepts."""


def _last_change(row: OperatorRow) -> Revocation:
    """Returns the operator and time of the key's revocation, or of its grant if it isn't revoked."""
    key = row.fields
    return key.revoked or {"by": key.by, "at_ms": key.at_ms}


def _origin(row: OperatorRow) -> str:
    return SOURCES.get(row.fields.source or "") or _last_change(row).get("by") or "qd init"


def _limits(row: OperatorRow, wall_ms: float | None = None) -> str:
    """Describes the key's expiry date and permitted source addresses."""
    parts = []
    expires_at_ms = row.fields.expires_at_ms
    if expires_at_ms is not None:
        prefix = "expired" if expires_at_ms <= (wall_ms or 0) else "until"
        parts.append(f"{prefix} {date(expires_at_ms)}")
    sources = ",".join(row.fields.sources or ()).replace(" ", "")
    if sources:
        parts.append(f"from {sources}")
    return ", ".join(parts)


field: Fields[OperatorRow] = Fields(OPERATORS)
COLUMNS: tuple[Column[OperatorRow], ...] = (
    field("comment", "WHO", priority=0, role="name"),
    text_column(
        "role", "ROLE", (7,), 0, lambda row: "revoked" if row.fields.revoked else row.fields.role or "",
        "the key's role, or `revoked`", kind="word",
    ),
    field("fingerprint", "KEY", (20, 50), 3),
    text_column("by", "BY", (8, 32), 2, _origin, "who granted or revoked the role"),
    field("at_ms", "SINCE", cell=text_cell(lambda row: date(_last_change(row).get("at_ms")))),
    text_column(
        "only", "ONLY", (8, 200), 1, _limits, "the key's expiry and allowed addresses", needs="only",
        cell=lambda row, context, cells: [(elide(_limits(row, context.wall_ms), cells), "text")],
    ),
    text_column(
        "node", "WHERE", (9, 64), 0, lambda row: row.fields.node or "", "the host of a per-host key",
        needs="node", cell=text_cell(lambda row: row.fields.node or "all hosts"),
    ),
)  # fmt: skip

VIEW: PolledView[OperatorRow] = list_view(
    OPERATORS,
    COLUMNS[0],
    field.mesh(),
    *COLUMNS[1:],
    printed=COLUMNS,
    values={},
    order=lambda row: (bool(row.fields.revoked), row.fields.node or "", row.name, row.id),
    none="no keys",
    noun=("key", "keys"),
)
