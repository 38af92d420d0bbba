"""Decides which daemons this node should run, from the active spec and the mesh membership.

The results go to the engine as intents. Every node computes its own assignments (`spec.placement`), without a central
scheduler. A node starts nothing until it has joined: seeing no peers, it would take over the work of the whole mesh.
"""

import asyncio
import logging
import time
from collections.abc import Collection, Mapping

from msgspec.structs import replace

from agent.chain.admin.planned_mutes import mute_left_ms
from agent.chain.journal.journal import TAKEN_ON
from agent.context.node_context import NodeContext
from agent.operations.candidates import candidate_of, capacity_of, placement_facts
from agent.operations.daemon_claims import DaemonClaims
from agent.operations.drain_overlap import DrainOverlap, Placed
from agent.operations.node_chains import NodeChains
from agent.programs.engine import Engine
from agent.programs.reconciler.inputs import DaemonIntent, Surveyed
from agent.programs.supervisor.run_files import fingerprint_of
from agent.spec.assignment_bits import AssignmentBits
from agent.spec.overlap import is_single
from agent.spec.placement import Candidate, HandoverDelay, Plan, Planner, is_bound_to_node, may_run
from agent.spec.resources import UNKNOWN, ResourceReservations
from agent.spec.secret_rights import lacks_secrets
from agent.spec.selector import read_selector
from agent.spec.spec_file import DaemonSpec, FleetSpec, Resources
from agent.storage.holdings import Key
from agent.storage.snapshot_restore import SnapshotRestore
from agent.system.runtime.event_log import wall_ms
from agent.system.runtime.shutdown import Shutdown
from discovery.lifecycle import State
from discovery.member import Member
from discovery.swim import Swim
lazy from agent.text.formatting import age

logger = logging.getLogger(__name__)

EVALUATE_SOON_S = 0.02
"""Delay of an evaluation, so that changes which arrive together are evaluated once."""
EVALUATION_PAUSE_FACTOR = 20
"""Pause between evaluations, as a multiple of the last one's duration. Limits them to 5 % of the time in a large mesh."""
MIN_SETTLE_DELAY_S = 0.05
JOIN_SETTLE_S = 2.0
"""Time after joining in which a node starts no new daemon with a `count`, because its member list may be incomplete."""


class Assignments:
    """Computes which daemons the active spec assigns to this node, and instructs the engine to run or stop them."""

    def __init__(
        self,
        context: NodeContext,
        swim: Swim,
        life: Shutdown,
        engine: Engine,
        chains: NodeChains,
        restore: SnapshotRestore,
        overlap: DrainOverlap,
    ) -> None:
        self._context = context
        self._swim = swim
        self._shutdown = life
        self._engine = engine
        self._chains = chains
        self.restore = restore
        self.overlap = overlap
        self.claims = DaemonClaims(swim, engine, chains)
        self.plan: Plan | None = None
        self._planner = Planner()
        self._settling = HandoverDelay()
        self._published: dict[str, DaemonIntent] = {}
        self._required_resources: dict[str, Resources] = {}
        """Resources that daemon classes loaded here declare themselves."""
        self._stopped: Mapping[str, Mapping[int, str]] = {}
        self._adopted = False
        """True once the previous agent's processes are adopted. Starting a daemon earlier could run it twice."""
        self._on_hold = False
        """True while starts are suspended, because operations queued for this node may not have arrived yet."""
        self._timer: asyncio.TimerHandle | None = None
        self._due_at = 0.0
        self._joined_at: float | None = None
        self._surveyed = False
        self._changed_members = swim.watch_changes()
        self._placement_facts: dict[int, tuple[object, ...]] = {}
        """The attributes of each member that affect placement, for detecting relevant changes."""
        self._evaluation_s = 0.0
        """Duration of the last evaluation."""

    @property
    def spec(self) -> FleetSpec:
        """The active spec; empty if none has been applied."""
        return self._chains.spec

    @property
    def _is_limited(self) -> bool:
        """True if this host is configured to run no daemons, by its `max_role` or its restriction setting."""
        return self._swim.local.record.runs_no_programs

    def _allowed(self, specs: dict[str, DaemonSpec]) -> dict[str, DaemonSpec]:
        """Returns `specs`, or an empty dict if this host isn't allowed to run daemons."""
        return {} if self._is_limited else specs

    async def begin(self) -> None:
        """Takes over the daemons that the previous agent process left running, and schedules the first `evaluate`."""
        journal = self._context.journal
        specs = {daemon.name: daemon for daemon in self.spec.daemon}
        self.claims.bits = AssignmentBits(specs)
        specs = self._allowed(specs)
        adopted = await self._engine.begin_daemons(specs, may_run_commands=not self._is_limited)
        self._adopted = True
        for name in adopted:
            # While the spec is unavailable, a daemon that isn't listed may still be wanted.
            if name not in specs and (self._is_limited or not self._chains.spec_missing):
                self._publish_intent(DaemonIntent(name, "stop"))

        saved = self._engine.adoption.read_saved_states(specs)
        self.claims.set_services(frozenset(name for name in saved if specs[name].count is not None))
        ran = [name for name, was_running in saved.items() if was_running]
        inherited = (*adopted, *ran, *journal.get(TAKEN_ON, [], list[str]))
        self.claims.claim({name: specs[name] for name in inherited if name in specs})
        journal.set(TAKEN_ON, None)
        self._publish_counts()
        self.evaluate_soon()

    def hand_over(self) -> None:
        """Saves the names of the daemons assigned to this node, so that the agent runs the same ones after it updates."""
        self._context.journal.set(TAKEN_ON, sorted(self.claims.own) or None)

    def apply_spec(self, spec: FleetSpec) -> None:
        """Recomputes the assignments for a newly active spec."""
        if not self._engine.has_started:
            return  # `begin` applies the spec later
        specs = {daemon.name: daemon for daemon in spec.daemon}
        self.claims.bits = AssignmentBits(specs)
        self._required_resources = {
            name: needs for name, needs in self._required_resources.items() if name in specs
        }
        self._engine.daemons.set_specs(self._allowed(specs))
        self._publish_counts()
        self.evaluate()
        self._engine.update_record()

    def stopped_by(self, name: str) -> str | None:
        """Returns the operator who stopped that daemon on this node, or None."""
        return self._stopped.get(name, {}).get(self._context.id)

    def has_mute_ended(self, node_id: str) -> bool:
        """Returns True if a node's drain or maintenance has run past its planned end, so its daemons may alert again."""
        return mute_left_ms(self._chains.admin.state().desired(node_id).planned, wall_ms()) == 0

    def stopped_daemons(self) -> dict[str, dict[int, str]]:
        """Returns the daemons that operators stopped: daemon → node id → operator."""
        stopped: dict[str, dict[int, str]] = {}
        for node, desired in self._chains.admin.state().nodes.items():
            for name, by in desired.stopped.items():
                stopped.setdefault(name, {})[int(node, 16)] = by
        return stopped

    def _publish_counts(self) -> None:
        """Notifies other components of how many copies the spec requires of each artifact and replicated log."""
        counts: dict[Key, int] = {("artifact", entry.name): entry.replicas for entry in self.spec.artifact}
        chains = {entry.name: entry.replicas for entry in self.spec.chain}
        counts |= {("chain", name): count for name, count in chains.items()}
        self._chains.users.set_spec(chains, {entry.name: entry.keep for entry in self.spec.chain})
        self._context.topics.replica_counts_changed.publish(counts)

    def assignment_bits(self, *, cordoned: bool) -> bytes:
        """Returns the daemons that this node runs or reserves, encoded for its gossiped member record."""
        return self.claims.encode(cordoned=cordoned)

    def reclaim(self, names: Collection[str]) -> None:
        """Takes daemons back during a drain. Other nodes stop them, and they start here when the drain ends."""
        self.claims.reclaimed = frozenset(names)
        self.evaluate()
        self._engine.update_record()

    def moving_singles(self, names: Collection[str]) -> list[DaemonSpec]:
        """Returns the daemons among `names` that have `count = 1`, and that a drain moves to another node."""
        singles = [spec for spec in self.spec.daemon if spec.name in names and is_single(spec)]
        placed = self._place_elsewhere() if singles else {}
        return [spec for spec in singles if placed[spec.name]]

    def claimed_elsewhere(self, names: Collection[str]) -> set[str]:
        """Returns the daemons among `names` that have `count = 1`, and that another node has announced as its own."""
        peers = [member for member in self._swim.members.values() if member.present]
        return set(self.claims.claimants(peers).keys() & names)

    def stop_reason(self, name: str) -> str:
        """Returns why a daemon must stop on this node; empty if it needn't, or if the agent is stopping or updating."""
        state = self._engine.loop.state
        spec = self.daemon(name)
        if self._shutdown.stopping or state.life.stopping is not None or state.life.update is not None:
            return ""
        if state.draining:
            return "its node is in maintenance" if state.maintenance.draining else "its node is drained"
        if spec is None:
            return "removed from the spec"
        if self._swim.local.record.restriction:
            return "this node runs no daemons"
        if self._is_limited:
            return f'this host has max_role = "{self._context.settings.max_role}"'
        operator = self.stopped_by(name)
        if operator is not None:
            return f"stopped by {operator}"
        if self.plan is None or name in self.plan.here:
            return ""
        if name not in self.plan.outranked:
            return "the spec no longer selects this node"
        nodes = self._swim.members
        elsewhere = [nodes[node].record.name for node in self.plan.placed[name] if node in nodes]
        return f"it runs on {', '.join(elsewhere)}" if elsewhere else ""

    def start_reason(self, name: str) -> str:
        """Describes the snapshot from another host that a daemon was restored from; empty if there was none."""
        origin = self.restore.origins.get(name)
        if origin is None:
            return ""

        return f"from the snapshot of {origin.node}, {age(origin.age_ms)} old"

    def required_resources(self, name: str) -> Resources | None:
        """Returns the resources that a daemon's Python class requires, or None if this node has recorded none."""
        return self._required_resources.get(name)

    def admit(self, name: str, needs: Resources | None) -> bool:
        """Records the resources that a daemon's Python class requires, and returns True if the daemon may start here."""
        if needs is None:
            self._required_resources.pop(name, None)
        else:
            self._required_resources[name] = needs
        self.evaluate()
        intent = self._published.get(name)
        return intent is None or not intent.held

    def hold(self) -> None:
        """Suspends the starting of daemons until `release` is called."""
        self._on_hold = True

    def release(self) -> None:
        if self._on_hold:
            self._on_hold = False
            self.evaluate_soon()

    def evaluate_soon(self, within_s: float = EVALUATE_SOON_S) -> None:
        """Schedules `evaluate` to run within `within_s`, unless it is already scheduled to run sooner."""
        due_at = time.monotonic() + within_s
        if self._timer is not None:
            if due_at >= self._due_at:
                return
            self._timer.cancel()
        self._due_at = due_at
        self._timer = asyncio.get_running_loop().call_later(within_s, self.evaluate)

    def members_changed(self) -> None:
        """Schedules `evaluate` if the mesh's members have changed in a way that affects where daemons run."""
        affects_placement = False
        for node in self._changed_members:
            member = self._swim.members.get(node)
            facts = None if member is None else placement_facts(member)
            affects_placement = affects_placement or facts != self._placement_facts.get(node)
            if facts is None:
                self._placement_facts.pop(node, None)
            else:
                self._placement_facts[node] = facts
        self._changed_members.clear()
        if affects_placement and (self.spec.daemon or self._published):
            self.evaluate_soon(max(EVALUATE_SOON_S, EVALUATION_PAUSE_FACTOR * self._evaluation_s))

    def evaluate(self) -> None:
        """Computes which daemons should run on this node, and sends the changes to the engine."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if not self._can_evaluate():
            # Without evaluations, a daemon that waits for its replacement would block a drain forever.
            for intent in list(self._published.values()):
                self._publish_intent(replace(intent, overlaps=False))
            return

        began = time.monotonic()
        now_ms = round(began * 1000)
        specs = {daemon.name: daemon for daemon in self.spec.daemon}
        plan = self._compute_plan(specs)
        self._evaluation_s = time.monotonic() - began
        running = {*self._engine.daemons.names(), *self._engine.adoption.running}

        join_wait_s = self._join_wait_s()
        plan, held = self._restrict_plan(plan, specs, running, has_just_joined=join_wait_s > 0)
        if join_wait_s > 0:
            self.evaluate_soon(join_wait_s)
        self._apply_plan(plan, specs, held, running, now_ms)

        if join_wait_s <= 0 and not self._surveyed:
            self._surveyed = True
            self._engine.publish_nowait(Surveyed())
        due_ms = self._settling.due_ms
        if due_ms is not None:
            self.evaluate_soon(max(MIN_SETTLE_DELAY_S, (due_ms - now_ms) / 1000))

    def _can_evaluate(self) -> bool:
        is_ready = not self._on_hold and self._adopted and self._engine.loop.life.joined
        return is_ready and not self._shutdown.stopping and not self._chains.spec_missing

    def _join_wait_s(self) -> float:
        """Returns the seconds left to wait for a complete member list after joining. The first call starts the wait."""
        if self._joined_at is None:
            self._joined_at = time.monotonic()
        return self._joined_at + JOIN_SETTLE_S - time.monotonic()

    def _compute_plan(self, specs: dict[str, DaemonSpec]) -> Plan:
        """Computes which nodes of the mesh should run each daemon.

        First refreshes two inputs: this host's adopted units and containers, and the daemons that operators have
        stopped.
        """
        adoption = self._engine.adoption
        adoption.set_specs(self._adoptable(self._allowed(specs)))
        self.claims.set_services(
            frozenset(name for name in adoption.present if specs[name].count is not None)
        )
        self._stopped = self.stopped_daemons()
        return self._planner.plan(self.spec, self._context.id, self._candidates(), self._stopped)

    def _adoptable(self, specs: dict[str, DaemonSpec]) -> dict[str, DaemonSpec]:
        """Returns the units and containers to adopt on this node, except daemons that still run as a supervised process."""
        local = candidate_of(self._swim.local, True, {})
        supervised = self._engine.daemons.names()
        return {
            name: spec
            for name, spec in specs.items()
            if spec.adopts and name not in supervised and read_selector(spec.on).matches(local)
        }

    def _restrict_plan(
        self, plan: Plan, specs: dict[str, DaemonSpec], running: set[str], *, has_just_joined: bool
    ) -> tuple[Plan, dict[str, str]]:
        """Removes the daemons that this node can't start now from `plan.here`, its share of the placement.

        A daemon is removed if its systemd unit or container doesn't exist on this host. Just after joining, the node
        also accepts no new daemon that could run elsewhere, because its member list may be incomplete.

        Returns (reduced plan, reasons), where `reasons` maps each daemon that lacks resources on this node to a
        message.
        """
        own_id = self._context.id
        held = {name: nodes[own_id] for name, nodes in plan.held.items() if own_id in nodes}
        services = self._engine.adoption.present
        here = {name: spec for name, spec in plan.here.items() if not spec.adopts or name in services}
        if has_just_joined:
            # Keep only the daemons that this node already runs, has passed to the engine or has claimed by gossip, and
            # those that can't move. A peer that isn't in the member list yet may already run any other daemon.
            allowed = running | self._published.keys() | self.claims.own
            allowed |= {name for name, spec in specs.items() if is_bound_to_node(spec)}
            here = {name: spec for name, spec in here.items() if name in allowed}
            held = {name: reason for name, reason in held.items() if name in allowed}
        return replace(plan, here=here), held

    def _apply_plan(
        self, plan: Plan, specs: dict[str, DaemonSpec], held: dict[str, str], running: set[str], now_ms: int
    ) -> None:
        """Instructs the engine to run the daemons that `plan` assigns to this node, and to stop the others.

        `held` maps daemons that must not start yet to the reason. Also advertises the assigned daemons to the other
        nodes.
        """
        is_draining = self._engine.loop.state.draining
        if is_draining:
            plan = replace(plan, outranked=frozenset())
        self.plan = plan
        # The handover delay keeps a running daemon, but mustn't start one that was held back.
        settling = self._settling.step(self.spec, plan, now_ms)
        wanted = {name: spec for name, spec in settling.items() if name in plan.here or name in running}
        if is_draining:
            # These daemons keep running until their replacements on other nodes are healthy.
            overlapping = self.overlap.in_drain(self._allowed(specs), self._place_elsewhere) & running
            wanted |= {name: specs[name] for name in overlapping}
        else:
            overlapping = self.overlap.before_drain(wanted, plan.placed)

        held = held | self._find_hold_reasons(wanted, running)
        handed_over = {} if is_draining else self._find_old_instances(wanted)
        held = handed_over | held
        startable = () if is_draining else wanted.keys() - held.keys()
        held |= self.restore.hold_reasons(startable, running)

        assigned = wanted | {name: specs[name] for name in held}
        for name, spec in assigned.items():
            reason = held.get(name, "")
            overlaps = name in overlapping and not reason
            self._publish_intent(
                DaemonIntent(name, "run", None, tuple(spec.after), fingerprint_of(spec), reason, overlaps)
            )
        for name in (self._published.keys() | running) - assigned.keys():
            self._publish_intent(DaemonIntent(name, "stop" if name in running else "none"))

        if is_draining:
            self.claims.claim({name: specs[name] for name in self.claims.in_drain() & specs.keys()})
        else:
            self.claims.reclaimed = frozenset()
            reserved = wanted.keys() - self.restore.elsewhere - handed_over.keys()
            self.claims.claim({name: wanted[name] for name in reserved})

    def _find_old_instances(self, wanted: dict[str, DaemonSpec]) -> dict[str, str]:
        """Returns the daemons with `count = 1` that can't start because a draining node has them, with the reasons."""
        members = self._swim.members.values()
        draining = [each for each in members if each.present and each.record.state is State.DRAINING]
        claimants = self.claims.claimants(draining)
        return {
            name: f"waiting for the instance on {claimants[name]} to stop"
            for name in wanted.keys() & claimants
        }

    def _find_hold_reasons(self, wanted: dict[str, DaemonSpec], running: set[str]) -> dict[str, str]:
        """Returns why each blocked daemon must not run, by name. If an operator stopped it, that is the reason given."""
        held = self._find_missing_resources(wanted, running)
        held |= self._find_missing_secrets(wanted, running)
        held |= {
            name: reason for name, reason in self._engine.adoption.hold_reasons.items() if name in wanted
        }
        for name in wanted:
            operator = self.stopped_by(name)
            if operator is not None:
                held[name] = f"stopped by {operator}"
        return held

    def _place_elsewhere(self) -> Placed:
        """Returns the nodes on which each daemon would run if this node were drained, as its peers compute them."""
        local, *others = self._candidates()
        candidates = [replace(local, eligible=False), *others]
        return Planner().plan(self.spec, local.id, candidates, self._stopped).placed

    def _find_missing_resources(self, wanted: dict[str, DaemonSpec], running: set[str]) -> dict[str, str]:
        """Returns the daemons that can't start for lack of resources, each with the reason.

        Checks only daemons that aren't running, and whose Python class declares the resources instead of the spec.
        """
        declared = {
            name: needs
            for name, needs in self._required_resources.items()
            if name in wanted and wanted[name].resources is None
        }
        own_id = self._context.id
        capacity = capacity_of(self._swim.local.record)
        reservations = ResourceReservations()
        reserved_needs = [spec.resources for spec in wanted.values() if spec.resources is not None]
        for needs in (*reserved_needs, *(needs for name, needs in declared.items() if name in running)):
            reservations.reserve(own_id, UNKNOWN, needs)
        reasons = {}
        for name in sorted(declared.keys() - running):
            reason = reservations.reserve(own_id, capacity, declared[name])
            if reason:
                reasons[name] = reason
        return reasons

    def _find_missing_secrets(self, wanted: dict[str, DaemonSpec], running: set[str]) -> dict[str, str]:
        """Returns the daemons that aren't running and can't start because a secret is missing, each with the reason."""
        why_missing = self._context.folder.secrets.why_missing
        reasons = {}
        for name in wanted.keys() - running:
            for secret in wanted[name].secrets.values():
                if reason := why_missing(secret):
                    reasons[name] = reason
                    break
        return reasons

    def _publish_intent(self, intent: DaemonIntent) -> None:
        name = str(intent.daemon)
        if self._published.get(name) == intent:
            return
        logger.debug("daemon %s: intent is now %s (%s)", name, intent.intent, intent.held or "not held back")
        if intent.intent == "none":
            self._published.pop(name, None)
        else:
            self._published[name] = intent
        self._engine.publish_nowait(intent)

    def _candidates(self) -> list[Candidate]:
        swim = self._swim
        runs = self.claims.running_by_node()
        keeps = self.claims.kept_by_node()
        members = self._chains.admin.state().members

        def candidate(member: Member, eligible: bool) -> Candidate:
            return candidate_of(member, eligible, keeps, runs, lacks_secrets(members, member.id))

        others = [
            candidate(member, member.present and may_run(member.state.word, member.record.maintenance))
            for member in swim.members.values()
        ]
        # This node stays a candidate in its own view while it is drained: the engine holds the daemons back, and the
        # exit from maintenance waits for them.
        return [candidate(swim.local, True), *others]

    def close(self) -> None:
        """Cancels any scheduled call of `evaluate`."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def daemon(self, name: str) -> DaemonSpec | None:
        return next((daemon for daemon in self.spec.daemon if daemon.name == name), None)
