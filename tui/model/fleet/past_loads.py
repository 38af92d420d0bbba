"""Holds the loads of the fleet at earlier times, as the nodes recorded them in their chains.

Loads are fetched for an hour at a time and kept, so that moving back and forth asks for nothing twice.
Records from long before the chosen time are not shown.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from agent.core import formatting
from agent.core.api.past import PastFrame, PastRow
from agent.core.formatting import list_of, mappings
from agent.core.safe_text import clean
from agent.core.unanswered import Unanswered
from agent.views.polled_rows import ROWS_MAX, SILENT_MAX
from discovery.bounded_dict import BoundedDict
from discovery.wording import counted

WINDOW_MS = 3_600_000
NEAR_MS = 180_000
"""Greatest age of a record. Nodes record once a minute, and up to three minutes count."""
WINDOWS_KEPT = 8
RETRY_MS = 10_000
"""Milliseconds after which a failed or incomplete request is repeated."""
SAMPLES_MOST = 1_024
_Sample = tuple[float, Sequence[int | None]]
"""The time of a record, and its values: CPU, memory, disk, running daemons and all daemons."""


@dataclass(frozen=True)
class PastLoad:
    """Holds a recorded load: shares of the host from 0 to 1, None if unknown.

    `age_ms`: time from the record to the chosen moment. `holder`: the node whose replica was read; empty for
    the node's own answer.
    """

    cpu: float | None
    mem: float | None
    disk: float | None
    running: int | None
    total: int | None
    age_ms: float
    holder: str = ""


@dataclass
class _Window:
    asked_ms: float = 0.0
    """Time of the request by the answering agent's clock. The answer can't contain later records."""
    answered: bool = False
    error: str = ""
    silent: tuple[str, ...] = ()
    samples: dict[str, list[_Sample]] = field(default_factory=dict)
    holders: dict[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class LoadQuery:
    """Describes a request: its mesh, and its time range in Unix milliseconds by the answering agent's clock."""

    from_ms: int
    to_ms: int
    mesh: str | None


class PastLoads:
    """Holds the windows that were fetched, the last used ones."""

    def __init__(self) -> None:
        self._windows = BoundedDict[tuple[int, str | None], _Window](WINDOWS_KEPT)

    def next_query(self, moment_ms: float, mesh: str | None, now_ms: float) -> LoadQuery | None:
        """Returns the request for this time; None if the loads are known, or were requested just now."""
        key = _key(moment_ms, mesh)
        window = self._windows.get(key)
        if window is not None:
            fresh = now_ms - window.asked_ms < RETRY_MS
            if window.error or not window.answered:
                if fresh:
                    return None
            elif window.asked_ms >= moment_ms and (not window.silent or fresh):
                return None
        start = key[0] * WINDOW_MS
        return LoadQuery(start - NEAR_MS, start + WINDOW_MS, mesh)

    def query_sent(self, query: LoadQuery, now_ms: float) -> None:
        """Notes that a request was sent. Known loads stay until the answer."""
        key = _key(query.to_ms - 1, query.mesh)
        window = self._windows.get(key) or _Window()
        window.asked_ms = now_ms
        self._windows[key] = window

    def fold(self, query: LoadQuery, response: PastFrame) -> None:
        """Applies a response. Invalid parts are skipped and never raise."""
        window = self._windows.get(_key(query.to_ms - 1, query.mesh))
        if window is None:
            return
        if not isinstance(response, Mapping):
            response = PastFrame(rows=[], answered_by="")
        window.answered = True
        window.error = ""
        silent = Unanswered.read(response).names[:SILENT_MAX]
        window.silent = tuple(sorted({clean(name) for name in silent} - {""}))
        window.samples = {}
        window.holders = {}
        for row in mappings(response.get("rows"))[:ROWS_MAX]:
            node = row.get("node_id")
            if not isinstance(node, str):
                continue
            window.samples[node] = _valid_samples(row)
            window.holders[node] = clean(row.get("from_replica") or "")

    def failed(self, query: LoadQuery, reason: str) -> None:
        """Notes that a request failed."""
        if (window := self._windows.get(_key(query.to_ms - 1, query.mesh))) is not None:
            window.error = clean(reason) or "no response"

    def at(self, moment_ms: float, mesh: str | None) -> dict[str, PastLoad]:
        """Returns the last load recorded up to this time, by node id, if it is recent enough."""
        window = self._windows.get(_key(moment_ms, mesh))
        found: dict[str, PastLoad] = {}
        for node, node_samples in window.samples.items() if window is not None else ():
            place = bisect_right(node_samples, moment_ms, key=lambda s: s[0]) - 1
            if place >= 0 and moment_ms - node_samples[place][0] <= NEAR_MS:
                at_ms, (cpu, mem, disk, running, total) = node_samples[place]
                shares = (_share(cpu), _share(mem), _share(disk))
                counts = (_count(running), _count(total))
                found[node] = PastLoad(
                    *shares, *counts, moment_ms - at_ms, window.holders[node] if window else ""
                )
        return found

    def status_text(self, moment_ms: float, mesh: str | None) -> str:
        """Returns a text about the loads for this time."""
        window = self._windows.get(_key(moment_ms, mesh))
        if window is not None and window.error:
            return f"loads: {window.error}"
        if window is None or not window.answered:
            return "loads: loading…"
        caption = (
            "loads as recorded at that time" if self.at(moment_ms, mesh) else "no loads recorded at that time"
        )
        count = len(window.silent)
        return f"{caption}; {counted(count, 'node')} silent" if count else caption


def _valid_samples(row: PastRow) -> list[_Sample]:
    """Returns the complete samples of a node, oldest first."""
    samples: list[_Sample] = []
    for sample in list_of(row.get("samples"))[:SAMPLES_MOST]:
        is_complete = isinstance(sample, list | tuple) and len(sample) >= 6
        at_ms = formatting.finite_number(sample[0]) if is_complete else None
        if at_ms is not None:
            samples.append((at_ms, sample[1:6]))
    return sorted(samples, key=lambda sample: sample[0])


def _key(moment_ms: float, mesh: str | None) -> tuple[int, str | None]:
    return int(moment_ms // WINDOW_MS), mesh


def _share(permille: object) -> float | None:
    value = formatting.finite_number(permille)
    return value / 1000 if value is not None and 0 <= value <= 1000 else None


def _count(value: object) -> int | None:
    return value if type(value) is int and value >= 0 else None
