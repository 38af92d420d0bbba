"""Connects the node loop to the rest of the agent.

The pure reconciler (`agent.programs.reconciler`) makes the decisions. This module feeds it observations of this node
and its peers, and passes its results to the supervisor, gossip, the event log and the journal. Operator settings
(drain, cordon and maintenance) are stored durably, and restored when the agent restarts.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Protocol

import msgspec

from agent.context.node_context import NodeContext
from agent.daemons.daemon_controls import DaemonControl, DrainFinish, DrainStart
from agent.mesh.network.connections import ConnectionPool
from agent.programs.adoption import ServiceAdoption, ServiceManagers
from agent.programs.backoff_store import BackoffStore
from agent.programs.engine_runtime import EngineRuntime
from agent.programs.executor import journal_outcomes
from agent.programs.full_disks import find_full_disk, freed_disks, full_disk_among, full_folders
from agent.programs.history_writer import HistoryWriter
from agent.programs.operator_state import read_operator_state, restored_events, save_operator_state
from agent.programs.peer_monitor import PeerMonitor
from agent.programs.reconciler.actions import (
    Action,
    ApplyBackoff,
    CommitMaintenanceTransition,
    DispatchError,
    MarkAvoid,
    StartDaemon,
    StopDaemon,
)
from agent.programs.reconciler.explain import explain
from agent.programs.reconciler.inputs import (
    Admin,
    AdminOp,
    DaemonLifecycle,
    Event,
    Id,
    LocalFailure,
    MaintenanceObserved,
    SelfHealth,
    Started,
    Stopping,
)
from agent.programs.reconciler.maintenance import exempt_chains
from agent.programs.reconciler.node_lifecycle import Transition
from agent.programs.reconciler.snapshot import Snapshot
from agent.programs.reconciler.tuning import EngineConfig
from agent.programs.recorder import Recorder
from agent.programs.supervisor.exit_status import with_full_disk
from agent.programs.supervisor.supervisor import Supervisor
from agent.protocol.failure_record import AGENT_SOURCE
from agent.protocol.maintenance_state import MaintenanceState
from agent.spec.spec_file import DaemonSpec, Resources
from agent.system.install.interpreter import replaced_python_warning
from agent.system.runtime.event_log import wall_ms
from agent.system.runtime.shutdown import Shutdown
from agent.system.runtime.tasks import Tasks, cause_text
from agent.system.runtime.ticker import is_node_quiet
from agent.text.exception_summary import with_location
from agent.text.stack_trace import location_of
from discovery.errors import Refused
from discovery.gossip_pool import GossipPool
from discovery.identity import id_text
from discovery.lifecycle import BUSY_CODES, Cause, CauseCode, State
from discovery.member import Vitals

logger = logging.getLogger(__name__)

ENGINE_TIMEOUT_S = 2.0
REASON_CHARS = 96
MAX_DAEMON_COUNT = 65535
SAVE_BACKOFFS_AFTER_S = 0.05
"""Delay before the crash of a daemon is saved. The event has to be folded first; the next tick would be too late."""
LISTEN_DELAY_S = 2.0
END_SIGNALS = ("crashed", "exited_cleanly", "killed")
KILL_MARGIN_MS = 250
"""Margin before the deadline of a drain at which daemons are killed, so they are gone when the deadline is checked."""
STOP_GRACE_S = 30.0
"""Time that the daemons of a leaving node get to end; each gets at most its own grace period."""


class AssignedDaemons(Protocol):
    """The interface that the engine needs from `Assignments`, which decides which daemons run on this node."""

    def daemon(self, name: str) -> DaemonSpec | None: ...
    def assignment_bits(self, *, cordoned: bool) -> bytes: ...
    def admit(self, name: str, needs: Resources | None) -> bool: ...
    def evaluate(self) -> None: ...
    def evaluate_soon(self) -> None: ...
    def stop_reason(self, name: str) -> str: ...
    def start_reason(self, name: str) -> str: ...


class ReplicaDispatcher(Protocol):
    """Executes the actions that copy, move or delete replicas."""

    async def dispatch(self, action: Action) -> object: ...


class Engine:
    """Runs the node loop inside an agent, and executes its actions. `name_of` returns a node's display name."""

    def __init__(
        self,
        context: NodeContext,
        pool: GossipPool,
        life: Shutdown,
        connections: ConnectionPool,
        name_of: Callable[[int], str],
    ) -> None:
        self._context = context
        self._pool = pool
        self._swim = pool.swim
        self._shutdown = life
        self._peers = PeerMonitor(pool.swim.members, pool.swim.watch_changes(), connections.waiting_ms)
        self._name_of = name_of
        self._topics = context.topics
        self._assignments: AssignedDaemons
        self._replicas: ReplicaDispatcher
        self.op_lock = asyncio.Lock()
        """Serialises ops. Held from the check of the node's state until the op is applied."""
        place = context.folder.path / "daemons"
        self.adoption = ServiceAdoption(
            place,
            manager=ServiceManagers(context.name).get,
            send_event=self._on_daemon_event,
            report_problem=self._on_daemon_failure,
            on_change=lambda: self._assignments.evaluate(),
        )
        self.daemons = Supervisor(
            place,
            node_id=id_text(context.id),
            node_name=context.name,
            mesh=context.mesh,
            on_event=self._on_daemon_event,
            on_failure=self._on_daemon_failure,
            admit=lambda daemon, needs: self._assignments.admit(daemon, needs),
            adopted_units=self.adoption,
            find_full_disk=partial(find_full_disk, self._context.folder.path),
            secret=context.folder.secrets.secret,
        )
        self._disk_checks = Tasks("vitals")
        self._published_counts = (0, 0, 0)
        self._failed_services: tuple[tuple[str, str], ...] = ()
        """Kind and name of the host's failed services, except those that the spec adopts."""
        self._host_faults: dict[str, tuple[Cause, str]] = {}
        """Host faults to show in this node's status, with their messages, by cause code."""
        self._history = HistoryWriter(
            context.journal,
            counts=lambda: self._daemon_counts(self.loop.snapshot)[:2],
            pid_of=lambda daemon: self.daemons.facts(daemon).pid,
        )
        self._last_daemons: Any = None
        self._published_deadline_ms: int | None = None
        self._last_explanation: tuple[Any, ...] = ()
        self._kept_before_update: frozenset[str] = frozenset()
        """Daemons that a cordoned node kept before its update and that have not started again yet."""
        self._kept: frozenset[str] = frozenset()
        self.has_started = False
        self._backoff_save_due = False
        self._awaiting_drain_finish: set[str] = set()
        """Daemons that ended in a drain. Each gets `DrainFinish` once it runs again."""
        self._deferred_drain_start: set[str] = set()
        """Daemons that keep running during a drain. Each receives `DrainStart` only just before it is stopped."""

    # --- start and stop

    async def begin(self, assignments: AssignedDaemons, replicas: ReplicaDispatcher) -> None:
        """Starts the node loop and the executor, and restores the saved backoffs and operator settings."""
        self._assignments = assignments
        self._replicas = replicas
        context = self._context
        settings = self._context.settings
        journal = self._context.journal
        config = EngineConfig(
            cpu_budget_permille=round(settings.cpu_budget * 10),
            mem_budget_permille=round(settings.mem_budget * 10),
            disk_budget_permille=round(settings.disk_budget * 10),
            degraded_rtt_ms=settings.rtt_limit,
            exempt_chains=exempt_chains(context.id),
        )
        recorder = Recorder(settings.record, context.id, config) if settings.record else None
        self.runtime = EngineRuntime.start(
            config,
            self,
            this_node=context.id,
            on_transition=self._on_transition,
            on_control=self._on_control,
            on_snapshot=self._on_snapshot,
            keep=journal_outcomes(journal, wall_ms),
            recorder=recorder,
            zone_of=self._zone_of,
        )
        self.loop = self.runtime.loop
        self._backoffs = BackoffStore(journal, self.loop.now_ms)
        for task in self.runtime.tasks:
            task.add_done_callback(self._end_node_on_error)
        self.runtime.install_rtt_probe("pool", self._peers.rtts)
        self.runtime.install_health_probe("pool", self._peers.healths)
        self.loop.install_event_probe("members", self._peers.states)
        handover = journal.handover()
        if handover is not None:
            self._kept_before_update = frozenset(read_operator_state(journal).ran)
            await self.publish(Started(True, handover.by, handover.op_id, survey=True))
            journal.clear_handover()
        else:
            await self.publish(Started(survey=True))
        self.loop.request_tick()  # maintenance times count from a tick: there must be one before the first op
        await asyncio.gather(*map(self.loop.publish_folded, self._backoffs.load()))
        for event in restored_events(journal, context.id):
            await self.publish(event)
        self.has_started = True

    def _end_node_on_error(self, task: asyncio.Task[None]) -> None:
        """Stops the agent if the node loop or the executor has crashed, because nothing would supervise the daemons.

        The daemons keep running, and the next agent process adopts them.
        """
        error = None if task.cancelled() else task.exception()
        if error is None:
            return
        location = location_of(error)
        self._context.events.emit("node.defect", reason=cause_text(error), place=location)
        # Every role can read why a node stopped, so the exception's message is left out.
        self._shutdown.request_stop("error", with_location(type(error).__name__, location))
        logger.error("the node loop failed", exc_info=error)

    async def begin_daemons(
        self, specs: dict[str, DaemonSpec], *, may_run_commands: bool = True
    ) -> list[str]:
        """Takes over the daemons that the previous agent process left running, and returns their names."""
        adopted = await self.daemons.adopt_processes(specs, may_run_commands=may_run_commands)
        if adopted:
            self._context.events.emit("daemons.adopted", reason=", ".join(adopted))
        return adopted

    async def stop_daemons(self, by: str | None, op_id: str | None) -> None:
        """Stops all daemons before the node leaves, and kills any that exceed their grace period.

        Meanwhile the node's state is Draining (`stopping`). Managed systemd units and containers keep running.
        """
        self.adoption.release()
        if not self.daemons.names():
            return
        await self.publish(Stopping(by, op_id))
        self.loop.request_tick()
        await self.daemons.stop_all(STOP_GRACE_S)

    async def hand_over_daemons(self) -> None:
        """Stops the daemons that have `restart_on_update`, before the agent updates."""
        await self.daemons.stop_all(STOP_GRACE_S, lambda spec: not spec.restart_on_update)

    async def close(self) -> None:
        """Stops the node loop and the supervision of daemons. Running daemons are left running."""
        await self._disk_checks.close()
        await self.daemons.close()
        if hasattr(self, "runtime"):
            await self.runtime.shutdown()

    # --- events

    async def publish(self, event: Event) -> Transition | None:
        """Sends an event to the node loop, waits until it is applied, and updates this node's gossip record."""
        transition = await self.loop.publish_folded(event, ENGINE_TIMEOUT_S)
        if isinstance(event, Admin | MaintenanceObserved):
            self._save_operator_state()
        self.update_record()
        return transition

    async def apply_admin_op(self, op: AdminOp) -> Transition | None:
        """Applies an operator's authorized command, and wakes the node loop so that the command takes effect immediately."""
        transition = await self.publish(Admin(admin=op))
        self._save_backoffs()
        self.daemons.limit_stops(self.empty_in_ms)
        self.loop.request_tick()
        return transition

    @property
    def empty_in_ms(self) -> int | None:
        """Milliseconds left for daemons to stop before the drain or maintenance deadline; None without a deadline."""
        by_ms = self.loop.life.empty_by_ms
        return None if by_ms is None else max(0, by_ms - self.loop.now_ms() - KILL_MARGIN_MS)

    def publish_nowait(self, event: Event) -> None:
        """Queues an event for the node loop without waiting. Events are applied in order, even if the queue is full."""
        self.loop.publish_nowait(event)

    def record_usage_from(self, take: Callable[[], Mapping[str, object]]) -> None:
        """Registers a function that returns each service's resource usage, to be stored with each sample of host load."""
        self._history.collect_usage = take

    def record_vitals(self, vitals: Vitals) -> None:
        """Passes a sample of the host's CPU, memory and disk usage to the node loop and to the load history.

        If a daemon has failed because of a full disk, also checks in the background whether that disk has space
        again.
        """
        folders = full_folders(self.loop.state)
        if folders and not self._disk_checks:
            self._disk_checks.spawn(self._publish_freed_disks(folders))
        problem = self._context.folder.problem() or replaced_python_warning()
        disk_full = self._context.host_settings.tolerated_disk_permille
        state = self.loop.state
        is_routine = not problem and state.own_health.is_routine(
            vitals.cpu, vitals.mem, vitals.disk, state.config
        )
        if not (is_routine and is_node_quiet()):
            self.publish_nowait(
                SelfHealth(
                    cpu=vitals.cpu, mem=vitals.mem, disk=vitals.disk, problem=problem, disk_full=disk_full
                )
            )
        self._history.record_vitals(vitals)

    async def _publish_freed_disks(self, folders: list[str]) -> None:
        for event in await freed_disks(folders):
            self.publish_nowait(event)

    def _on_daemon_event(self, event: DaemonLifecycle) -> None:
        if event.signal in END_SIGNALS and not self._backoff_save_due:
            self._backoff_save_due = True
            asyncio.get_running_loop().call_later(SAVE_BACKOFFS_AFTER_S, self._save_backoffs)
        if event.signal in ("starting", "started"):
            event = msgspec.structs.replace(event, version=self.daemons.fingerprint(str(event.daemon)))
        elif event.signal == "crashed" and not event.full_disk:
            event = with_full_disk(event, full_disk_among([self._context.folder.path], test_write=False))
        self.publish_nowait(event)
        if event.signal == "started" and str(event.daemon) in self._awaiting_drain_finish:
            self._send_drain_finish(str(event.daemon))
        if event.signal in END_SIGNALS:
            self._assignments.evaluate_soon()
        if event.signal in (*END_SIGNALS, "started", "released"):
            self._log_daemon_event(event)

    def _log_daemon_event(self, event: DaemonLifecycle) -> None:
        reason = event.reason
        if event.signal == "exited_cleanly" and not reason:
            reason = self._assignments.stop_reason(str(event.daemon))
        elif event.signal == "started" and not reason:
            reason = self._assignments.start_reason(str(event.daemon))
        self._context.events.emit(
            f"daemon.{event.signal}", daemon=event.daemon, reason=reason or None, source="supervisor"
        )

    def _on_control(self, control: DaemonControl) -> None:
        """Sends a control message to the running daemons.

        A daemon that stopped during a drain receives `DrainFinish` after its next start, because its stored state may
        still show the drain as active.
        """
        running = self.daemons.names()
        if isinstance(control, DrainStart):
            self._awaiting_drain_finish.clear()
            self._deferred_drain_start = set(filter(self.loop.state.overlaps, running))
        for name in running:
            if name not in self._deferred_drain_start or not isinstance(control, DrainStart | DrainFinish):
                self.daemons.send_control(control, name)
        if isinstance(control, DrainFinish):
            wanted = {str(key) for key, intent in self.loop.state.desired.daemons.items() if intent.run}
            self._awaiting_drain_finish = wanted - set(running)
            self._deferred_drain_start.clear()

    def _send_drain_finish(self, name: str) -> None:
        """Notifies a daemon that the node's drain has ended, with a `DrainFinish` message.

        Unless the daemon reports readiness with sd_notify, it may not be listening yet, so the message is delayed.
        """
        self._awaiting_drain_finish.discard(name)
        spec = self._assignments.daemon(name)
        after_s = 0.0 if spec is not None and spec.readiness == "sd_notify" else LISTEN_DELAY_S
        loop = asyncio.get_running_loop()
        loop.call_later(after_s, self.daemons.send_control, DrainFinish(), name)

    def _on_daemon_failure(self, daemon: str, reason: str) -> None:
        self.publish_nowait(LocalFailure("daemon", daemon, reason))

    def _zone_of(self, node: Id) -> str:
        member = self._swim.members.get(node) if isinstance(node, int) else None
        return member.record.tags.get("zone", "") if member is not None else ""

    # --- results of the reconciler

    def _on_transition(self, transition: Transition) -> None:
        """Publishes a state transition of this node to gossip, the event stream and the journal."""
        self.update_record()
        event = self._context.events.emit(
            "node.state_changed",
            from_=transition.old.word if transition.old is not None else None,
            to=transition.new.word,
            reason=transition.reason or None,
            by=transition.by,
            op_id=transition.op_id,
        )
        self._history.store_vitals()
        body = {key: event[key] for key in ("from", "to", "reason", "by", "op_id")}
        self._context.journal.append("node.state_changed", body, at_ms=event["at_ms"])
        self._topics.view_changed.publish(())

    def _on_snapshot(self, snapshot: Snapshot) -> None:
        """Handles a new snapshot of the engine's state: stores changes in the history, and advertises them to peers."""
        self._publish_counts(snapshot)
        if snapshot.daemons is not self._last_daemons:
            self._last_daemons = snapshot.daemons
            self._save_backoffs()
            self._history.record_daemons(snapshot, complete=self.loop.state.surveyed)
        for failure in self._history.record_failures(snapshot.recent_failures):
            # The agent's own failures are already logged, with their location.
            if failure.source != AGENT_SOURCE:
                fields = {"source": failure.source, "action": failure.action, "target": failure.target}
                self._context.events.log("node.failure", reason=failure.reason, **fields)

        local = snapshot.local
        maintenance = snapshot.local_maintenance
        left = (local.drain and local.drain.left, maintenance.left)
        explanation = (local.reason, *left, maintenance.state, local.cordoned)
        has_claims = local.cordoned or self.loop.state.draining
        if explanation != self._last_explanation or (has_claims and snapshot.daemons):
            self._last_explanation = explanation
            self.update_record()
        if local.cordoned and self._is_in_normal_operation and self.kept_daemons() != self._kept:
            self._save_operator_state()

    def _publish_counts(self, snapshot: Snapshot) -> None:
        swim = self._swim
        counts = self._daemon_counts(snapshot)
        if counts != self._published_counts and swim.local.vitals is not None:
            self._published_counts = counts
            swim.set_vitals(self.with_counts(swim.local.vitals), time.monotonic())
            self._pool.flush()
            self._topics.view_changed.publish(())

    def set_failed_services(self, services: Sequence[tuple[str, str]]) -> None:
        """Shows the host's failed services, given as (kind, name), in this node's status. Doesn't make the node
        Degraded.
        """
        for kind, name in sorted({*services} ^ {*self._failed_services}):
            self._emit_fault(f"{_service_title(kind, name)} failed", is_active=(kind, name) in services)
        self._failed_services = tuple(services)
        self._publish_counts(self.loop.snapshot)
        self.update_record()

    def set_clock_problem(self, text: str) -> None:
        """Shows a clock problem in this node's status. An empty `text` clears the problem."""
        self.set_host_fault(Cause(CauseCode.CLOCK, text), text)

    def set_host_fault(self, cause: Cause, text: str) -> None:
        """Shows a host fault in this node's status, without making the node Degraded.

        `text` replaces any earlier message with the same cause code. An empty `text` clears the fault.
        """
        _, previous = self._host_faults.get(cause.code, (cause, ""))
        if bool(text) != bool(previous):  # the text of a lasting fault changes with its numbers
            self._emit_fault(text or previous, is_active=bool(text))
        self._host_faults[cause.code] = cause, text
        self.update_record()

    def _emit_fault(self, text: str, *, is_active: bool) -> None:
        self._context.events.emit("host.fault" if is_active else "host.fault_cleared", reason=text)

    def _save_backoffs(self) -> None:
        self._backoff_save_due = False
        if self.has_started:
            self._backoffs.save(self.loop.state)

    def _daemon_counts(self, snapshot: Snapshot) -> tuple[int, int, int]:
        """Returns (running daemons, running or wanted daemons, recent failures)."""
        own_id = self._context.id
        running = wanted = 0
        for view in snapshot.daemons.values():
            if view.state in ("running", "stopping"):
                running += 1
                wanted += 1
            elif view.intent == "run" and view.pinned in (None, own_id):
                wanted += 1
        # Rules such as `fleet failures>0` don't match guests.
        failed_count = sum(kind != "guest" for kind, _name in self._failed_services)
        return running, wanted, len(snapshot.recent_failures) + failed_count

    def with_counts(self, vitals: Vitals) -> Vitals:
        """Returns a sample of host load with this node's current counts of daemons and failures added."""
        running, total, failures = self._daemon_counts(self.loop.snapshot)
        return msgspec.structs.replace(
            vitals,
            daemons_running=min(running, MAX_DAEMON_COUNT),
            daemons_total=min(total, MAX_DAEMON_COUNT),
            failures=failures,
        )

    def update_record(self) -> None:
        """Updates this node's member record from the engine's state, and broadcasts the record if it changed."""
        life = self.loop.life
        record = self._swim.local.record
        if life.state is State.LEAVING:
            return  # the goodbye message has the final state

        reason, causes, deadline_at_ms = self._status()
        if len(reason) > REASON_CHARS:
            reason = reason[: REASON_CHARS - 1] + "…"
        wanted: dict[str, Any] = {
            "state": life.state,
            "cordoned": life.cordoned or record.workstation or record.runs_no_programs,
            "limited_and_cordoned": life.cordoned and record.runs_no_programs,
            "reason": reason,
            "causes": causes,
            "maintenance": life.maintenance.state.value,
            "keeps": self._assignments.assignment_bits(cordoned=life.cordoned),
        }
        changes = {key: value for key, value in wanted.items() if getattr(record, key) != value}
        if changes or deadline_at_ms != self._published_deadline_ms:
            self._published_deadline_ms = deadline_at_ms
            left_ms = None if deadline_at_ms is None else max(0, deadline_at_ms - self.loop.now_ms())
            changes["deadline_ms"] = left_ms
            self._swim.update_self(time.monotonic(), **changes)
            self._pool.flush()
            self._topics.own_record_changed.publish()
            self._assignments.evaluate_soon()
            self._topics.view_changed.publish(())

    def _status(self) -> tuple[str, list[Cause], int | None]:
        """Returns (reason, causes, deadline), which explain this node's lifecycle state to its peers.

        `reason` is text for users, and is empty if there is nothing to explain. `causes` are machine-readable codes.
        `deadline` is when the current drain or update must finish, in milliseconds on the node loop's clock, or None.
        """
        life = self.loop.life
        reason = "" if life.state in (State.JOINING, State.ALIVE) else life.reason
        causes = list(self.loop.state.causes) if life.state is State.DEGRADED else []
        deadline_at_ms = None if life.update is None else life.update.deadline_at_ms
        if life.state in (State.ALIVE, State.DEGRADED):
            reason, causes = self._with_host_faults(reason, causes)
        if life.state is not State.DRAINING or not self.loop.state.draining:
            return reason, causes, deadline_at_ms

        # The node is draining: report the work that is left, or that the drain is complete.
        if life.stopping:
            causes.append(Cause(CauseCode.STOPPING))
        remaining = ", ".join(self.loop.state.remaining_work())
        if remaining:
            # The reason of a failed drain already lists the remaining work.
            if life.maintenance.state is not MaintenanceState.DRAIN_FAILED:
                reason = f"{reason}: {remaining}"
            return reason, causes, life.empty_by_ms
        # No work is left. A shutdown or a failed update keeps its own reason instead of "drained".
        if life.drain and not life.stopping and not life.after_failed_update:
            return "drained", [Cause(CauseCode.DRAINED)], deadline_at_ms
        return reason, causes, deadline_at_ms

    def _with_host_faults(self, reason: str, causes: list[Cause]) -> tuple[str, list[Cause]]:
        """Returns the node's status (reason, causes), extended with the host's problems and failed services."""
        faults = {cause: text for cause, text in self._host_faults.values() if text}
        if self._failed_services:
            (kind, name), *others = self._failed_services
            more = f" and {len(others)} more" if others else ""
            faults[Cause(CauseCode.SERVICE)] = f"{_service_title(kind, name)}{more} failed"
        # High load is the least severe problem, so it comes last.
        is_only_busy = all(cause.code in BUSY_CODES for cause in causes)
        messages = (*faults.values(), reason) if is_only_busy else (reason, *faults.values())
        return "; ".join(filter(None, messages)), [*causes, *faults]

    @property
    def _is_in_normal_operation(self) -> bool:
        """True unless a drain, shutdown or update is stopping daemons."""
        return not (self.loop.state.draining or self.loop.life.update or self._shutdown.stopping)

    def kept_daemons(self) -> frozenset[str]:
        """Returns the daemons that stay on this node while it is cordoned, because they are running or about to restart."""
        if self.loop.life.update is not None:
            return self._kept  # daemons that an update stops come back
        state = self.loop.state
        wanted = {key for key, intent in state.desired.daemons.items() if intent.run}
        kept = set()
        for key, daemon in state.daemons.items():
            will_restart = key in wanted or daemon.backoff.until_ms is not None
            if daemon.running or (daemon.ran_since_cordon and will_restart):
                kept.add(str(key))
        if self.loop.state.draining or not self.loop.life.cordoned:
            self._kept_before_update = frozenset()
        return self._kept_before_update.union(kept)

    def _save_operator_state(self) -> None:
        """Saves the drain, cordon and maintenance state. A failed write is reported, and the settings remain active."""
        if self._is_in_normal_operation:
            self._kept = self.kept_daemons()
        save_operator_state(self._context.journal, self.loop.life, self.loop.now_ms(), self._kept)

    async def _commit_maintenance(self, action: CommitMaintenanceTransition) -> None:
        """Writes this node's new maintenance state durably to the journal, and then applies it in the node loop."""
        body = {"state": action.state.value, "reason": action.reason}
        try:
            await self._context.journal.append_durably("maintenance.transition", body, at_ms=wall_ms())
        except Refused as error:
            raise DispatchError(error.sentence, retry_after_ms=1000) from error
        before = self.loop.life.maintenance.state
        await self.publish(MaintenanceObserved(self._context.id, action.state, action.reason))
        self.loop.request_tick()
        self._context.events.emit(
            "node.maintenance",
            from_=before.value,
            to=self.loop.life.maintenance.state.value,
            reason=action.reason,
            op_id=self.loop.life.maintenance.op_id,
            by=self.loop.life.maintenance.by,
        )

    # --- actions

    async def dispatch(self, action: Action) -> None:
        """Starts an action. Returns once the action is under way; its result comes back as events."""
        explanation = explain(
            self.loop.state, action, lambda key: self._name_of(key) if isinstance(key, int) else key
        )
        await self._execute(action)
        if explanation is not None:
            self._context.events.emit(explanation.kind, target=explanation.target, reason=explanation.reason)

    async def _execute(self, action: Action) -> None:
        match action:
            case StartDaemon(daemon=daemon):
                await self.daemons.start(str(daemon))
            case StopDaemon(daemon=daemon):
                if daemon in self._deferred_drain_start:
                    self._deferred_drain_start.remove(daemon)
                    self.daemons.send_control(DrainStart(self.empty_in_ms or 0), daemon)
                # The supervisor enforces the daemon's own grace period: it also knows when a daemon asks for more time.
                await self.daemons.stop(str(daemon), self.empty_in_ms)
            case CommitMaintenanceTransition():
                await self._commit_maintenance(action)
            case MarkAvoid() | ApplyBackoff():
                return  # `write_back` has already applied these to the state
            case _:
                await self._replicas.dispatch(action)


def _service_title(kind: str, name: str) -> str:
    return name if kind == "unit" else f"{kind} {name}"
