"""Reads the local node's engine snapshot, daemons and failures for RPC responses."""

import time
from collections.abc import Callable

import msgspec

from agent.context.node_context import NodeContext
from agent.operations.assignments import Assignments
from agent.programs.engine import Engine
from agent.programs.supervisor.error_rate import SAMPLE_LINES, ErrorRate, error_rate
from agent.programs.supervisor.supervisor import DaemonFacts
from agent.protocol.api.engine_snapshot import EngineDaemon, EngineSnapshot
from agent.protocol.api.lists import AgentStart
from agent.protocol.daemon_health import DaemonHealth
from agent.protocol.lists.daemons import ListedDaemon, OwnDaemon
from agent.protocol.lists.decode_row import decode_row
from agent.protocol.lists.list_spec import Row
from agent.system.runtime.event_log import wall_ms
from discovery.identity import id_text

CLOCK_JUMP_MS = 1_000
"""The wall clock counts as having been set if its offset from the engine's clock changes by more than this."""

ERROR_RATE_TTL_MS = 10_000
"""Time for which the error rate of a daemon's log is cached."""
STARTUP_MS = 5_000
"""Time after an agent's start during which its daemon list counts as incomplete."""
STARTUP_WITHOUT_PLAN_MS = 60_000
"""Replaces STARTUP_MS while the agent has no placement plan yet."""
WAITING_STATES = ("backing_off", "crash_looping")
"""States of a daemon that waits for its next start."""


class LocalNode:
    """Builds the rows that describe this node's own daemons and failures."""

    def __init__(
        self, context: NodeContext, engine: Engine, assignments: Assignments, name_of: Callable[[int], str]
    ) -> None:
        self._engine = engine
        self._assignments = assignments
        self._name_of = name_of
        self._started_s = time.monotonic()
        self._node_fields = {"node": context.name, "node_id": id_text(context.id), "mesh": context.mesh}
        self._error_rates: dict[str, tuple[int, int, ErrorRate]] = {}
        """Cached error rates by daemon name, as (time of the count, pid, rate)."""
        self._engine_epoch_ms = 0
        """The wall time at which the engine's clock was 0."""

    def document(self) -> EngineSnapshot:
        """Returns a snapshot of the daemon engine's state, with current ages, and with node names instead of ids.

        A failure's retry countdown is removed once its daemon no longer waits, for example after a manual start.
        """
        document = self._engine.loop.document(lambda key: self._name_of(key) if isinstance(key, int) else key)
        waiting = {daemon["name"] for daemon in document["daemons"] if daemon["state"] in WAITING_STATES}
        for failure in document["recent_failures"]:
            is_daemon_failure = failure["source"] == "daemon" or failure["action"] == "start_daemon"
            if is_daemon_failure and failure["target"] not in waiting:
                failure["until_in_ms"] = None
        return document

    def daemons(self) -> list[OwnDaemon]:
        """Returns the daemons of this node: their state in the engine, with facts from their processes."""
        if not self._engine.loop.current_snapshot().daemons:
            return []  # saves building the whole document at each poll
        resources = {daemon.name: daemon.resources for daemon in self._assignments.spec.daemon}
        rows = []
        for daemon in self.document()["daemons"]:
            if daemon["intent"] is None and daemon["state"] == "stopped":
                continue  # the daemon is no longer assigned to this node
            rows.append(self._daemon_row(daemon, resources.get(daemon["name"])))
        return rows

    def _daemon_row(self, daemon: EngineDaemon, resources: object) -> OwnDaemon:
        """Returns a daemon's row for `qd daemons`, from its state in the engine and the supervisor's process facts.

        An adopted daemon is an existing systemd unit or container, and not a process that the agent started.
        """
        name = daemon["name"]
        facts = self._engine.daemons.facts(name)
        # Set if the daemon's state was restored from a snapshot.
        origin = self._assignments.restore.origins.get(name)
        errors = None
        if facts.pid is not None and not facts.adopted:
            errors = self._count_errors(name, facts.pid, daemon["age_ms"])
        reason = daemon["reason"]
        if facts.adopted and not facts.ready and facts.reason:
            reason = facts.reason

        return {
            "name": name,
            "state": daemon["state"],
            "health": _known_health(daemon["health"], facts),
            "reason": reason,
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
            "resources": msgspec.to_builtins(resources or self._assignments.required_resources(name)),
            "errors_per_min": errors.per_min if errors else None,
            "last_error": errors.last_error if errors else None,
            "snapshot_from": origin.node if origin else None,
            "snapshot_age_ms": origin.age_ms if origin else None,
        }

    def typed_daemons(self) -> list[ListedDaemon]:
        return [decode_row(ListedDaemon, row) for row in self.daemons()]

    def start_fields(self) -> AgentStart:
        """Returns the agent's uptime, and whether its daemon list may be incomplete because it is starting or stopping."""
        age_ms = round((time.monotonic() - self._started_s) * 1000)
        is_starting = age_ms < STARTUP_MS or (
            self._assignments.plan is None and age_ms < STARTUP_WITHOUT_PLAN_MS
        )
        is_stopping = self._engine.loop.state.life.stopping is not None
        return {"agent_age_ms": 0 if is_stopping else age_ms, "incomplete": is_starting or is_stopping}

    def _held_for(self, name: str) -> str | None:
        """Returns a code for why a daemon isn't being started, such as "drain", or None if the cause is its own failure."""
        loop = self._engine.loop
        adopted = self._engine.adoption.of(name)
        if loop.state.draining:
            return None if self._assignments.has_mute_ended(self._node_fields["node_id"]) else "drain"
        if adopted is not None and adopted.is_done:
            return "done"
        if self._assignments.restore.is_searching(name):
            return "start"
        view = loop.snapshot.daemons.get(name)
        return "daemon" if view is not None and view.waits_for is not None and not view.held else None

    def _count_errors(self, name: str, pid: int, age_ms: int | None) -> ErrorRate | None:
        """Returns the rate of error lines in the log of a daemon's current run, which began `age_ms` ago."""
        now_ms = wall_ms()
        counted_ms, counted_pid, rate = self._error_rates.get(name, (0, 0, None))
        if rate is None or pid != counted_pid or not 0 <= now_ms - counted_ms < ERROR_RATE_TTL_MS:
            log = self._engine.daemons.log(name)
            if log is None:
                return None
            began_ms = 0 if age_ms is None else now_ms - age_ms
            rate = error_rate(log.newer(log.added - SAMPLE_LINES), now_ms, began_ms)
            if name not in self._error_rates:  # before the cache grows, evict removed daemons
                self._error_rates = {
                    daemon: entry
                    for daemon, entry in self._error_rates.items()
                    if self._engine.daemons.log(daemon)
                }
            self._error_rates[name] = now_ms, pid, rate
        return rate

    def failures(self) -> list[Row]:
        """Returns this node's recent failures, oldest first.

        A failure has the same `at_ms` in every response, unless the wall clock was set in between.
        """
        loop = self._engine.loop
        if not loop.current_snapshot().recent_failures:
            return []  # saves building the whole document at each poll
        epoch_ms = wall_ms() - loop.now_ms()
        if abs(epoch_ms - self._engine_epoch_ms) > CLOCK_JUMP_MS:
            self._engine_epoch_ms = epoch_ms
        failures = self.document()["recent_failures"]  # this makes the loop take a new snapshot
        pairs = zip(loop.snapshot.recent_failures, failures, strict=True)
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
            for record, failure in pairs
        ]


def _known_health(engine_health: str | None, facts: DaemonFacts) -> str | None:
    """Returns the health to show for a daemon, or None if it is unknown, as without a health check.

    The engine's value takes precedence, except for "healthy" on an adopted systemd unit or container. The engine sets
    that value whenever a problem ends, even if no health check has passed.
    """
    checked_health = None if facts.health is None else facts.health.value
    if facts.adopted and engine_health == DaemonHealth.HEALTHY.value:
        return checked_health
    return engine_health or checked_health
