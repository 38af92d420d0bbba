"""The last report of a dead node, as its neighbours kept it, with the last commands that it accepted."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from agent.process.event_log import wall_ms
from agent.programs.copies.last_copies import LastCopies
from agent.programs.host_report import PART, HostReport


async def last_seen(
    copies: LastCopies, node: int, node_fields: Mapping[str, Any], post_mortem: Mapping[str, Any]
) -> dict[str, Any]:
    """Returns `last_seen` of a dead node's page. Without a report it has the last load that the node recorded. `post_mortem`
    is the summary of its records."""
    vitals = post_mortem.get("vitals") or {}
    at_ms = vitals.get("at_ms")
    found: dict[str, Any] = {
        "age_ms": None if at_ms is None else max(0, wall_ms() - at_ms),
        **{key: vitals.get(key) for key in ("mem", "cpu", "load", "disk")},
        "disks": [],
        "processes": [],
        "lines": [],
    }
    if (copy := await copies.find(node, PART)) is not None:
        try:
            report = msgspec.json.decode(copy.data, type=HostReport)
        except msgspec.DecodeError:  # a copy that was cut off by a crash
            report = None
        if report is not None:
            found |= {key: value for key, value in msgspec.to_builtins(report).items() if key in found}
            found["age_ms"] = copy.age_ms
            found["processes"] = [{**row, **node_fields} for row in report.processes]
    return found | {"commands": post_mortem.get("commands") or []}
