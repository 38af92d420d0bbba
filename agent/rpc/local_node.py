"""The state that only this node knows: its engine's document, its daemons and its failures."""

from __future__ import annotations

import time
from collections.abc import Callable

import msgspec

from agent.context.node_context import NodeContext
from agent.core.api.engine_snapshot import EngineSnapshot
from agent.core.api.lists import AgentStart
from agent.core.daemon_health import DaemonHealth
from agent.core.lists.daemons import ListedDaemon, OwnDaemon
from agent.core.lists.decode_row import decode_row
from agent.core.lists.list_spec import Row
from agent.process.event_log import wall_ms
from agent.programs.assignments import Assignments
from agent.programs.engine import Engine
from agent.programs.supervisor.error_rate import SAMPLE_LINES, ErrorRate, error_rate
from agent.programs.supervisor.supervisor import DaemonFacts
from discovery.identity import id_text

CLOCK_JUMP_MS = 1_000
"""Change of the difference between wall clock and engine clock that means that the wall clock was set."""

ERRORS_KEPT_MS = 10_000
"""Time for which the errors that were counted in a log are reported again."""
LISTED_MS, PLANNED_MS = 5_000, 60_000
"""Time after its start by which an agent lists its daemons, and that it may take to find out which it has to run."""
WAITING_STATES = ("backing_off", "crash_looping")
"""States of a daemon that waits for its next start."""


class LocalNode:
    """Reports of this node about itself."""

    def __init__(
        self, context: NodeContext, engine: Engine, assignments: Assignments, name_of: Callable[[int], str]
    ) -> None:
        self._engine = engine
        self._assignments = assignments
        self._name_of = name_of
        self._started_s = time.monotonic()
        self._node_fields = {"node": context.name, "node_id": id_text(context.id), "mesh": context.mesh}
        self._errors: dict[str, tuple[int, int, ErrorRate]] = {}
        """When the errors in the log of a daemon were counted, its pid then, and the result."""
        self._engine_epoch_ms = 0
        """The wall time at which the engine's clock was 0."""

    def document(self) -> EngineSnapshot:
        """Returns the engine's snapshot with present ages, and names instead of ids. If a daemon was started by hand
        before its waiting time was over, its failures don't show that time any more."""
        document = self._engine.loop.document(lambda key: self._name_of(key) if isinstance(key, int) else key)
        waiting = {daemon["name"] for daemon in document["daemons"] if daemon["state"] in WAITING_STATES}
        for failure in document["recent_failures"]:
            of_daemon = failure["source"] == "daemon" or failure["action"] == "start_daemon"
            if of_daemon and failure["target"] not in waiting:
                failure["until_in_ms"] = None
        return document

    def daemons(self) -> list[OwnDaemon]:
        """Returns the daemons of this node: their state in the engine, with facts from their processes."""
        if not self._engine.loop.current_snapshot().daemons:
            return []  # saves building the whole document at each poll
        supervisor = self._engine.daemons
        specs = {daemon.name: daemon.resources for daemon in self._assignments.spec.daemon}
        rows: list[OwnDaemon] = []
        for daemon in self.document()["daemons"]:
            name = daemon["name"]
            if daemon["intent"] is None and daemon["state"] == "stopped":
                continue  # it ran here once and is not wanted any more
            facts = supervisor.facts(name)
            origin = self._assignments.restore.origins.get(name)
            errors = None
            if facts.pid is not None and not facts.adopted:
                errors = self._count_errors(name, facts.pid, daemon["age_ms"])
            rows.append(
                {
                    "name": name,
                    "state": daemon["state"],
                    "health": _known_health(daemon["health"], facts),
                    "reason": (facts.adopted and not facts.ready and facts.reason) or daemon["reason"],
                    "saturation": daemon["saturation"],
                    "restarts": daemon["restarts"],
                    "until_ms": daemon["until_in_ms"],
                    "pid": facts.pid,
                    "age_ms": daemon["age_ms"],
                    "node": self._node_fields["node"],
                    "node_id": self._node_fields["node_id"],
                    "mesh": self._node_fields["mesh"],
                    "intent": daemon["intent"],
                    "held_back": daemon["held_back"],
                    "held_for": self._held_for(name) if daemon["held_back"] else None,
                    "status": facts.status or None,
                    "resources": msgspec.to_builtins(
                        specs.get(name) or self._assignments.required_resources(name)
                    ),
                    "errors_per_min": errors.per_min if errors else None,
                    "last_error": errors.last_error if errors else None,
                    "snapshot_from": origin.node if origin else None,
                    "snapshot_age_ms": origin.age_ms if origin else None,
                }
            )
        return rows

    def typed_daemons(self) -> list[ListedDaemon]:
        """Returns the rows of `daemons` as structs."""
        return [decode_row(ListedDaemon, row) for row in self.daemons()]

    def start_fields(self) -> AgentStart:
        """Returns `agent_age_ms`, and `incomplete`: True while this agent starts or stops, and may not list all daemons."""
        age_ms = round((time.monotonic() - self._started_s) * 1000)
        is_starting = age_ms < LISTED_MS or (self._assignments.plan is None and age_ms < PLANNED_MS)
        is_stopping = self._engine.loop.state.life.stopping is not None
        return {"agent_age_ms": 0 if is_stopping else age_ms, "incomplete": is_starting or is_stopping}

    def _held_for(self, name: str) -> str | None:
        """Returns a word for the reason why a daemon is held back, if that is no failure of its own."""
        loop, adopted = self._engine.loop, self._engine.adopting.of(name)
        if loop.state.draining:
            return "drain"
        if adopted is not None and adopted.is_done:
            return "done"
        if self._assignments.restore.is_searching(name):
            return "start"
        view = loop.snapshot.daemons.get(name)
        return "daemon" if view is not None and view.waits_for is not None and not view.held else None

    def _count_errors(self, name: str, pid: int, age_ms: int | None) -> ErrorRate | None:
        """Returns the errors of a daemon's present run. `age_ms`: the time since it began, if that is known."""
        now_ms = wall_ms()
        counted_ms, counted_pid, found = self._errors.get(name, (0, 0, None))
        if found is None or pid != counted_pid or not 0 <= now_ms - counted_ms < ERRORS_KEPT_MS:
            log = self._engine.daemons.log(name)
            if log is None:
                return None
            began_ms = 0 if age_ms is None else now_ms - age_ms
            found = error_rate(log.newer(log.added - SAMPLE_LINES), now_ms, began_ms)
            if name not in self._errors:  # so the names of former daemons go
                self._errors = {n: kept for n, kept in self._errors.items() if self._engine.daemons.log(n)}
            self._errors[name] = now_ms, pid, found
        return found

    def failures(self) -> list[Row]:
        """Returns the last failures of this node, oldest first. The time of a failure is the same in every answer,
        unless the wall clock was set meanwhile."""
        loop = self._engine.loop
        if not loop.current_snapshot().recent_failures:
            return []  # saves building the whole document at each poll
        epoch_ms = wall_ms() - loop.now_ms()
        if abs(epoch_ms - self._engine_epoch_ms) > CLOCK_JUMP_MS:
            self._engine_epoch_ms = epoch_ms
        failures = self.document()["recent_failures"]  # this makes the loop take a new snapshot
        ring = zip(loop.snapshot.recent_failures, failures, strict=True)
        return [
            {
                "at_ms": self._engine_epoch_ms + record.at_ms,
                "age_ms": failure["age_ms"],
                "source": failure["source"],
                "action": failure["action"],
                "target": failure["target"],
                "reason": failure["reason"],
                "retry_after_ms": failure["retry_after_ms"],
                "until_ms": failure["until_in_ms"],
                **self._node_fields,
                "from_replica": None,
            }
            for record, failure in ring
        ]


def _known_health(in_engine: str | None, facts: DaemonFacts) -> str | None:
    """Returns the health of a daemon; None if nobody checks it. The engine calls a unit or container healthy once its
    trouble has ended."""
    checked = None if facts.health is None else facts.health.value
    return checked if facts.adopted and in_engine == DaemonHealth.HEALTHY.value else in_engine or checked
