"""Tracks the ops that a console session sends, and formats them for the list of ops and for the tray.

The tray is the console's status area for running and recently finished ops.
"""

import logging
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from agent.protocol.lists.list_spec import Listed
from agent.protocol.ops.message import VERBS
from agent.text import formatting
from agent.text.safe_text import elide, width, wrap
from agent.views.drawing.spans import Line
from agent.views.fleet.fleet_state import Fleet
from agent.views.fleet.node_row import NodeRow

logger = logging.getLogger(__name__)


RESULTS = ("done", "accepted", "failed", "refused", "unreachable", "unknown")
"""All possible results. Agents report `failed` as a refusal with that code."""
_DEFAULT_REASONS = {"unreachable": "the command was not delivered", "refused": "no reason given"}
OP_COLUMNS = ("at_ms", "op", "target", "result", "state", "reason", "took_ms", "op_id")
"""Keys of an op that is saved to a file."""
SINGLE_OPS_MAX = 3
"""Number of ops that the tray lists without a summary."""
SHOWN_MS = 15_000
"""Time for which a successful op stays in the tray. A failed op stays until it is viewed or its goal is reached."""
COLLAPSED_AFTER_MS = 30_000
"""Age from which a failed op takes only one line of the tray."""

GOAL_PREDICATES: dict[str, Callable[[NodeRow], bool]] = {
    "cordon": lambda row: bool(row.fields.cordoned),
    "uncordon": lambda row: not row.fields.cordoned,
    "drain": lambda row: row.state == "draining",
    "resume": lambda row: row.state == "alive" and not row.fields.cordoned,
    "maintenance_enter": lambda row: row.maintenance in ("entering_maintenance", "maintenance"),
    "maintenance_exit": lambda row: row.maintenance in ("", "exiting_maintenance", "recovery"),
    "kill": lambda row: not row.present,
    "start": lambda row: row.present,
}
"""For each verb, a predicate that tests whether a node is in the state that the op should have produced."""


class _Outcome(Listed, frozen=True, kw_only=True):
    """The displayed fields of an op's response, or of the result of a local action."""

    result: str = ""
    code: str = ""
    state: str = ""
    reason: str = ""
    route: str = ""
    op_id: str = ""
    took_ms: float | None = None


@dataclass
class OpEntry:
    """The progress and result of one op on one target."""

    verb: str
    target: str
    name: str
    started: float
    stage: str = "not sent yet"
    result: str = ""
    state: str = ""
    reason: str = ""
    route: str = ""
    op_id: str = ""
    took_ms: float | None = None
    ended: float | None = None
    seen: bool = False
    """True if the op failed but no longer needs to appear in the tray."""

    @property
    def is_open(self) -> bool:
        return not self.result

    @property
    def succeeded(self) -> bool:
        return self.result in ("done", "accepted")

    def finish(self, result: Mapping[str, object], now: float) -> None:
        """Records the op's result. An unrecognised result counts as `unknown`, never as a success."""
        outcome = _Outcome.decode(result)
        self.result = outcome.result if outcome.result in RESULTS else "unknown"
        if self.result == "refused" and outcome.code == "failed":
            self.result = "failed"
        logger.debug("op %s on %s finished: %s", self.verb, self.target, self.result)
        self.state = outcome.state
        self.reason = outcome.reason
        self.route = outcome.route
        self.op_id = outcome.op_id
        self.took_ms = (now - self.started) * 1000 if outcome.took_ms is None else outcome.took_ms
        self.ended = now

    def outcome(self, now: float) -> tuple[str, str]:
        """Returns (text, colour role) for the operation's progress, or for its result once it has ended."""
        if self.is_open:
            return f"{self.stage}, {formatting.elapsed((now - self.started) * 1000)}", "text"
        if self.succeeded and self.verb == "job":
            return "started", "ok"  # the Jobs view shows its progress and result
        if self.succeeded:
            verb = VERBS.get(self.verb)
            # The state would be that of the responding node, not of the mesh.
            state = "" if verb is not None and verb.mesh_wide else self.state
            parts = [self.result, state, formatting.elapsed(self.took_ms)]
            text = ", ".join(filter(None, parts))
            if self.reason:
                text += f": {self.reason}"
            return text, "ok"

        explanation = self.reason or _DEFAULT_REASONS.get(self.result, "")
        if self.result == "unknown":
            explanation = "no response; the command may have arrived"
            if self.reason:
                explanation += f" ({self.reason})"
        return f"{self.result}: {explanation}", "error"


@dataclass
class SentOps:
    """Holds all ops of a session, oldest first."""

    entries: list[OpEntry] = field(default_factory=list)
    reword: Callable[[str], str] = str
    """Adapts the advice in a host's response to the console."""

    def open_count(self) -> int:
        return sum(entry.is_open for entry in self.entries)

    def mark_seen(self) -> bool:
        """Marks failed operations as seen, which hides them from the status area. Returns True if there were any."""
        failed = [entry for entry in self.entries if not (entry.is_open or entry.succeeded or entry.seen)]
        for entry in failed:
            entry.seen = True
        return bool(failed)

    def settle(self, fleet: Fleet, now: float, wall_ms: float) -> None:
        """Hides failed operations from the console's status area once their goal has been reached anyway.

        That is the case if a retry succeeded, the node is in the intended state, or a newer spec is active in the mesh.
        """
        succeeded: set[tuple[str, str]] = set()
        for entry in reversed(self.entries):
            if entry.succeeded:
                succeeded.add((entry.verb, entry.name))
            elif entry.ended is not None and not entry.seen:
                age_ms = (now - entry.ended) * 1000
                retry_succeeded = (entry.verb, entry.name) in succeeded
                entry.seen = retry_succeeded or (
                    age_ms > SHOWN_MS and _is_fulfilled(entry, fleet, wall_ms - age_ms)
                )

    def tray_entries(self, now: float) -> list[OpEntry]:
        """Returns the operations for the status area: running ones, recent successes, and failures not yet seen."""
        entries = []
        for entry in self.entries:
            is_recent = entry.ended is not None and (now - entry.ended) * 1000 < SHOWN_MS
            if entry.is_open or (is_recent if entry.succeeded else not entry.seen):
                entries.append(entry)
        return entries

    def tray_lines(self, now: float, cells: int, max_lines: int) -> list[Line]:
        """Formats the operations for the status area. If not all fit, returns a summary and the most important ones."""
        entries = self.tray_entries(now)
        if not entries or max_lines < 1:
            return []
        lines: list[Line] = []
        for entry in entries[:SINGLE_OPS_MAX]:
            lines += self._tray_block(entry, now, cells)
        if len(entries) <= SINGLE_OPS_MAX and len(lines) <= max_lines:
            return lines

        lines = [_summary_line(entries)]
        failed_first = sorted(entries, key=lambda entry: (entry.succeeded, entry.is_open))
        for entry in failed_first[: 2 * max_lines]:
            block = self._tray_block(entry, now, cells)
            if len(lines) + len(block) <= max_lines:
                lines += block
        return lines

    def _tray_block(self, entry: OpEntry, now: float, cells: int) -> list[Line]:
        age_ms = 0.0 if entry.ended is None else (now - entry.ended) * 1000
        if age_ms < COLLAPSED_AFTER_MS:
            return self.entry_lines(entry, now, cells)
        subject = elide(f"{entry.verb.replace('_', ' ')} {entry.name}", max(10, cells * 2 // 5))
        outcome = f"{entry.result}, {formatting.age(age_ms)} ago"
        return [
            [(f" {subject}  ", "text"), (outcome, "error"), ("  o ", "key"), ("shows and clears", "soft")]
        ]

    def documents(self, now: float, wall_ms: float) -> list[dict[str, object]]:
        """Returns each operation as a dict with the keys in OP_COLUMNS, oldest first, for export."""
        return [
            {
                "at_ms": round(wall_ms - (now - entry.started) * 1000),
                "op": entry.verb,
                "target": entry.name,
                "result": entry.result or entry.stage,
                "state": entry.state,
                "reason": entry.reason,
                "took_ms": None if entry.took_ms is None else round(entry.took_ms),
                "op_id": entry.op_id,
            }
            for entry in self.entries
        ]

    def entry_lines(self, entry: OpEntry, now: float, cells: int, at: str = "") -> list[Line]:
        """Formats an operation's verb, target and outcome, such as `kill web-1  done, left, 7 ms`.

        A long outcome is wrapped. `at` is a timestamp to show in front.
        """
        text, role = entry.outcome(now)
        name = elide(entry.name, max(10, min(36, cells // 3)))
        lead = f"{entry.verb.replace('_', ' ')} {name}  "
        indent = 1 + width(at) + width(lead)
        first, *rest = wrap(self.reword(text), max(20, cells - indent - 1))
        lines: list[Line] = [[(at, "soft"), (f" {lead}", "text"), (first, role)]]
        return lines + [[(" " * indent, "text"), (part, role)] for part in rest]


def _summary_line(entries: list[OpEntry]) -> Line:
    counts = Counter(entry.result for entry in entries if entry.result)
    text = f" commands  {counts.total()} of {len(entries)} finished"
    results = ", ".join(f"{counts[result]} {result}" for result in RESULTS if counts[result])
    if results:
        text += f": {results}"
    return [(text, "text"), ("   o ", "key"), ("shows all", "soft")]


def _is_fulfilled(entry: OpEntry, fleet: Fleet, since_ms: float) -> bool:
    """Returns True if a failed operation's goal has been reached anyway.

    For `apply`, any spec applied to the mesh after `since_ms` counts. For other operations, the node must be in the
    intended state.
    """
    if entry.verb == "apply":
        events = (row.fields for row in fleet.events.items)
        return any(
            event.kind == "spec.applied" and entry.name == f"mesh {event.mesh}" and event.at_ms > since_ms
            for event in events
            if event.at_ms is not None
        )
    row = fleet.rows.get(entry.target) or fleet.away.get(entry.target)
    if row is None or row.name != entry.name or entry.verb not in GOAL_PREDICATES:
        return False
    return GOAL_PREDICATES[entry.verb](row)
