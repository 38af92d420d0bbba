"""Turns the checks that hosts suggest for their services into uniquely named `[[check]]` entries. Pure."""

from collections import Counter
from collections.abc import Collection, Sequence

from agent.protocol.lists.suggestions import Suggestion
from tui.model.spec.check_entries import Entry, UniqueNames, Value


def suggested_entries(rows: Sequence[Suggestion], taken: Collection[str]) -> list[Entry]:
    """Returns a check entry for each suggestion, sorted by host and service.

    An entry is named `HOST-SERVICE` or `HOST-SITE`. The port is appended if that name isn't unique.
    """
    names = UniqueNames(taken)
    uses = Counter([*taken, *map(_preferred_name, rows)])
    entries = []
    for row in sorted(rows, key=lambda row: (row.node or "", row.service, row.port, row.server_name)):
        preferred = _preferred_name(row)
        name = names.new(preferred if uses[preferred] == 1 else f"{preferred}-{row.port}")
        entries.append(Entry(name, _keys(row), [row.note] if row.note else [], row.off))
    return entries


def _preferred_name(row: Suggestion) -> str:
    return f"{row.node}-{row.server_name or row.service}"


def _keys(row: Suggestion) -> dict[str, Value]:
    keys: dict[str, Value] = {"url": row.url, "on": f"node={row.node}"}
    if row.server_name:
        keys["headers"] = {"Host": row.server_name}
    if row.status is not None:
        keys["status"] = [row.status]
    if row.url.startswith("https:"):
        keys["verify"] = False  # as in the host's test probe, since the certificate may be self-signed
        if row.server_name:
            keys["tls_name"] = row.server_name
    return keys
