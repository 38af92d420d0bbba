"""Assignments of one node: turns the spec in force and this node's view of the mesh into intents for the engine.

Every node computes its own assignments (`spec.placement`); there is no central scheduler. A node starts nothing before
it has joined: alone in its own view, it would take over the work of the whole mesh.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping

from msgspec.structs import replace

from agent.chain.journal.journal import TAKEN_ON
from agent.context.node_context import NodeContext
from agent.process.shutdown import Shutdown
from agent.programs.copies.holdings import Key
from agent.programs.copies.snapshot_restore import SnapshotRestore
from agent.programs.drain_overlap import DrainOverlap, Placed
from agent.programs.engine import Engine
from agent.programs.node_chains import NodeChains
from agent.programs.reconciler.inputs import DaemonIntent, Surveyed
from agent.programs.supervisor.run_files import fingerprint_of
from agent.spec.assignment_bits import AssignmentBits
from agent.spec.placement import Candidate, Plan, Planner, Settling, is_bound_to_node, may_run
from agent.spec.resources import UNKNOWN, Capacity, ResourceReservations
from agent.spec.selector import read_selector
from agent.spec.spec_file import DaemonSpec, FleetSpec, Resources
from discovery.levels import STAYING_DAEMONS, supports
from discovery.member import Member, Record
from discovery.swim import Swim

EVALUATE_SOON_S = 0.02
"""Delay of an evaluation, so that changes which arrive together are evaluated once."""
EVALUATION_PAUSE_FACTOR = 20
"""Pause between evaluations, as a multiple of the duration of the last one. An evaluation takes longer in a larger mesh;
so all of them together take at most a twentieth of the time."""
MIB = 1 << 20
JOIN_SETTLE_S = 2.0
"""Time after joining in which a node starts no daemon that has a `count`: it may not have met all peers yet."""


class Assignments:
    """The daemons that one node runs by the spec in force, and the intents published for them."""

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
        self._life = life
        self._engine = engine
        self._chains = chains
        self.restore = restore
        self.overlap = overlap
        self.plan: Plan | None = None
        self._planner = Planner()
        self._settling = Settling()
        self._published: dict[str, DaemonIntent] = {}
        self._assignment_bits = AssignmentBits(())
        self._last_kept: dict[int, frozenset[str]] = {}
        """Last known `keeps` of each peer, by node id. A new spec reaches the peers and this node at different moments;
        meanwhile the bits of a peer can't be decoded."""
        self._last_running: dict[int, frozenset[str]] = {}
        """The same for the daemons that run on each peer and could run elsewhere."""
        self._reserved: frozenset[str] = frozenset()
        """Daemons with resources that this node runs, as of the last evaluation. Peers count on them."""
        self._running: frozenset[str] = frozenset()
        """Daemons without resources that this node runs and that could run elsewhere, as of the last evaluation."""
        self._local_services: frozenset[str] = frozenset()
        """Units and containers with a `count` that exist on this host."""
        self._required_resources: dict[str, Resources] = {}
        """Resources that daemon classes loaded here declare themselves."""
        self._stopped: Mapping[str, Mapping[int, str]] = {}
        self._adopted = False
        """True once the daemons of an earlier process are known. Until then a start might run one twice."""
        self._on_hold = False
        """True while this node starts nothing, because it may have orders that it doesn't know yet."""
        self._timer: asyncio.TimerHandle | None = None
        self._due_at = 0.0
        self._joined_at: float | None = None
        self._surveyed = False
        self._changed_members = swim.watch_changes()
        self._placement_facts: dict[int, tuple[object, ...]] = {}
        """Placement facts of each member, as of its last change."""
        self._evaluation_s = 0.0
        """Duration of the last evaluation."""

    @property
    def spec(self) -> FleetSpec:
        """The spec in force on this node; empty before the first one."""
        return self._chains.spec

    @property
    def _is_limited(self) -> bool:
        """True if this host's `max_role` or restriction lets no daemon run here."""
        return self._swim.local.record.runs_no_programs

    def _allowed(self, specs: dict[str, DaemonSpec]) -> dict[str, DaemonSpec]:
        """Returns the daemons that this host may run or adopt: all of them, or none."""
        return {} if self._is_limited else specs

    async def begin(self) -> None:
        """Adopts the daemons that an earlier process left running."""
        journal, specs = self._context.journal, {daemon.name: daemon for daemon in self.spec.daemon}
        self._assignment_bits = AssignmentBits(specs)
        specs = self._allowed(specs)
        adopted = await self._engine.begin_daemons(specs)
        self._adopted = True
        for name in adopted:
            if name not in specs and (self._is_limited or not self._chains.spec_missing):
                self._publish_intent(DaemonIntent(name, "stop"))
        noted = self._engine.adopting.noted(specs)
        self._publish_services(frozenset(name for name in noted if specs[name].count is not None))
        ran = [name for name, was_running in noted.items() if was_running]
        self._reserve(
            {
                name: specs[name]
                for name in (*adopted, *ran, *journal.get(TAKEN_ON, [], list[str]))
                if name in specs
            }
        )
        journal.set(TAKEN_ON, None)
        self._publish_counts()
        self.evaluate_soon()

    def hand_over(self) -> None:
        """Saves the reserved daemons before an update, so that the next process runs the same ones."""
        self._context.journal.set(TAKEN_ON, sorted(self._reserved | self._running) or None)

    def apply_spec(self, spec: FleetSpec) -> None:
        """Applies a spec that came into force."""
        if not self._engine.begun:
            return  # `begin` applies the spec later
        specs = {daemon.name: daemon for daemon in spec.daemon}
        self._assignment_bits = AssignmentBits(specs)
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

    def stopped_daemons(self) -> dict[str, dict[int, str]]:
        """Returns the daemons that operators stopped: daemon → node id → operator."""
        found: dict[str, dict[int, str]] = {}
        for node, desired in self._chains.admin.state().nodes.items():
            for name, by in desired.stopped.items():
                found.setdefault(name, {})[int(node, 16)] = by
        return found

    def _publish_counts(self) -> None:
        """Publishes the wanted replica counts of artifacts and chains."""
        counts: dict[Key, int] = {("artifact", found.name): found.replicas for found in self.spec.artifact}
        chains = {found.name: found.replicas for found in self.spec.chain}
        counts |= {("chain", name): count for name, count in chains.items()}
        self._chains.users.set_spec(chains, {found.name: found.keep for found in self.spec.chain})
        self._context.topics.replica_counts_changed.publish(counts)

    def assignment_bits(self, *, cordoned: bool) -> bytes:
        """Encodes the daemons that stay on this node, for its member record: no other node may take them."""
        kept = self._engine.kept_daemons() if cordoned else self._reserved | self._local_services
        return self._assignment_bits.encode(kept, self._running)

    def kept_by_node(self) -> dict[int, frozenset[str]]:
        """Returns the daemons that stay on each node in view, by node id: the reserved ones, or all running ones if the
        node is cordoned. If this node is drained, those that another one has taken stay there."""
        swim = self._swim
        self._last_kept = found = self._decode_peers(self._assignment_bits.decode, self._last_kept)
        own = (
            self._engine.kept_daemons()
            if swim.local.record.takes_no_work
            else self._reserved | self._local_services
        )
        if self._engine.loop.state.draining:
            own -= self._daemons_with_resources().union(*self._last_running.values())
        return {**found, swim.local.id: own}

    def running_by_node(self) -> dict[int, frozenset[str]]:
        """Returns the daemons without resources that run on each node in view and could run elsewhere, by node id."""
        self._last_running = found = self._decode_peers(
            self._assignment_bits.decode_running, self._last_running
        )
        return {**found, self._swim.local.id: frozenset(self._assignment_bits.limit_running(self._running))}

    def _decode_peers(
        self, decode: Callable[[bytes], frozenset[str] | None], last: Mapping[int, frozenset[str]]
    ) -> dict[int, frozenset[str]]:
        """Returns the daemons in the member record of each peer, or the last known ones if its spec is another one."""
        found = {}
        for member in self._swim.members.values():
            decoded = decode(member.record.keeps)
            if known := last.get(member.id) if decoded is None else decoded:
                found[member.id] = known
        return found

    def stop_reason(self, name: str) -> str:
        """Returns why a daemon that ended here is not wanted here now; empty if it still is, or will be after an update."""
        state, spec = self._engine.loop.state, self.daemon(name)
        if self._life.stopping or state.life.stopping is not None or state.life.update is not None:
            return ""
        if state.draining:
            return "its node is in maintenance" if state.maintenance.draining else "its node is drained"
        if spec is None:
            return "removed from the spec"
        if self._swim.local.record.restriction:
            return "this node runs no daemons"
        if self._is_limited:
            return f'this host has max_role = "{self._context.settings.max_role}"'
        if (by := self.stopped_by(name)) is not None:
            return f"stopped by {by}"
        if self.plan is None or name in self.plan.here:
            return ""
        if name not in self.plan.outranked:
            return "the spec no longer selects this node"
        nodes = self._swim.members
        elsewhere = [nodes[node].record.name for node in self.plan.placed[name] if node in nodes]
        return f"it runs on {', '.join(elsewhere)}" if elsewhere else ""

    def start_reason(self, name: str) -> str:
        """Returns which snapshot of another host a daemon was started from; empty if there was none."""
        if (origin := self.restore.origins.get(name)) is None:
            return ""
        from agent.core.formatting import age  # imported here because an idle agent needs no views

        return f"from the snapshot of {origin.node}, {age(origin.age_ms)} old"

    def _daemons_with_resources(self) -> frozenset[str]:
        """Returns the daemons with resources. A drained node gives them up before another one has taken them."""
        return frozenset(daemon.name for daemon in self.spec.daemon if daemon.resources)

    def required_resources(self, name: str) -> Resources | None:
        """Returns the resources that the class of that daemon declares, if the class was loaded here."""
        return self._required_resources.get(name)

    def admit(self, name: str, needs: Resources | None) -> bool:
        """Returns True if a class with these needs may start here. Otherwise its daemon is held, with the reason."""
        if needs is None:
            self._required_resources.pop(name, None)
        else:
            self._required_resources[name] = needs
        self.evaluate()
        intent = self._published.get(name)
        return intent is None or not intent.held

    def hold(self) -> None:
        """Starts nothing until `release`."""
        self._on_hold = True

    def release(self) -> None:
        if self._on_hold:
            self._on_hold = False
            self.evaluate_soon()

    def evaluate_soon(self, within_s: float = EVALUATE_SOON_S) -> None:
        """Schedules an evaluation: the view or a daemon changed, so other daemons may have to run here."""
        due_at = time.monotonic() + within_s
        if self._timer is not None:
            if due_at >= self._due_at:
                return
            self._timer.cancel()
        self._due_at = due_at
        self._timer = asyncio.get_running_loop().call_later(within_s, self.evaluate)

    def members_changed(self) -> None:
        """Schedules an evaluation if members changed in a way that matters for placement."""
        matters = False
        for node in self._changed_members:
            member = self._swim.members.get(node)
            seen = None if member is None else _placement_facts(member)
            matters = matters or seen != self._placement_facts.get(node)
            if seen is None:
                self._placement_facts.pop(node, None)
            else:
                self._placement_facts[node] = seen
        self._changed_members.clear()
        if matters and (self.spec.daemon or self._published):
            self.evaluate_soon(max(EVALUATE_SOON_S, EVALUATION_PAUSE_FACTOR * self._evaluation_s))

    def evaluate(self) -> None:
        """Computes the daemons that shall run here and publishes changed intents to the engine."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        engine = self._engine
        waits = self._on_hold or not self._adopted or not engine.loop.life.joined
        if waits or self._life.stopping or self._chains.spec_missing:
            for intent in list(self._published.values()):  # nothing would end their wait in a drain
                self._publish_intent(replace(intent, overlaps=False))
            return
        began = time.monotonic()
        now_ms = round(began * 1000)
        me, specs = self._context.id, {daemon.name: daemon for daemon in self.spec.daemon}
        adopting = engine.adopting
        adopting.set_specs(self._adoptable(self._allowed(specs)))
        self._publish_services(frozenset(name for name in adopting.present if specs[name].count is not None))
        self._stopped = self.stopped_daemons()
        plan = self._planner.plan(self.spec, me, self._candidates(), self._stopped)
        self._evaluation_s = time.monotonic() - began
        held = {name: nodes[me] for name, nodes in plan.held.items() if me in nodes}
        running = {*engine.daemons.names(), *adopting.running}
        here = {name: spec for name, spec in plan.here.items() if not spec.adopts or name in adopting.present}
        plan = replace(plan, here=here)
        if (settles_s := self._settle_left_s()) > 0:
            known = running | self._published.keys() | self._reserved | self._running
            known |= {name for name, spec in specs.items() if is_bound_to_node(spec)}
            plan = replace(plan, here={name: spec for name, spec in plan.here.items() if name in known})
            held = {name: why for name, why in held.items() if name in known}
            self.evaluate_soon(settles_s)
        if draining := engine.loop.state.draining:
            plan = replace(plan, outranked=frozenset())
        self.plan = plan
        wanted = self._settling.step(self.spec, plan, now_ms)
        if draining:
            overlapping = self.overlap.in_drain(self._allowed(specs), self._place_elsewhere) & running
            wanted |= {name: specs[name] for name in overlapping}
        else:
            overlapping = self.overlap.before_drain(wanted, plan.placed)
        held |= self._find_lacking_resources(wanted, running)
        held |= self._find_lacking_secrets(wanted, running)
        held |= {name: why for name, why in adopting.hold_reasons.items() if name in wanted}
        held |= {name: f"stopped by {by}" for name in wanted if (by := self.stopped_by(name)) is not None}
        held |= self.restore.hold_reasons(() if draining else wanted.keys() - held.keys(), running)
        for name, spec in {**wanted, **{name: specs[name] for name in held}}.items():
            why = held.get(name, "")
            overlaps = name in overlapping and not why
            self._publish_intent(
                DaemonIntent(name, "run", None, tuple(spec.after), fingerprint_of(spec), why, overlaps)
            )
        for name in (self._published.keys() | running) - wanted.keys() - held.keys():
            self._publish_intent(DaemonIntent(name, "stop" if name in running else "none"))
        self._reserve(
            {} if draining else {name: wanted[name] for name in wanted.keys() - self.restore.elsewhere}
        )
        if settles_s <= 0 and not self._surveyed:
            self._surveyed = True
            engine.publish_nowait(Surveyed())
        if (due_ms := self._settling.due_ms) is not None:
            self.evaluate_soon(max(0.05, (due_ms - now_ms) / 1000))

    def _place_elsewhere(self) -> Placed:
        """Returns the placement as other nodes compute it while this one is drained."""
        me, *others = self._candidates()
        return Planner().plan(self.spec, me.id, [replace(me, eligible=False), *others], self._stopped).placed

    def _adoptable(self, specs: dict[str, DaemonSpec]) -> dict[str, DaemonSpec]:
        """Returns the units and containers that the spec adopts on this node, except names that still run as a program."""
        me, programs = _candidate_of(self._swim.local, True, {}), self._engine.daemons.names()
        return {
            name: spec
            for name, spec in specs.items()
            if spec.adopts and name not in programs and read_selector(spec.on).matches(me)
        }

    def _publish_services(self, services: frozenset[str]) -> None:
        """Publishes the units and containers with a `count` found here: peers must know where one can run."""
        if services != self._local_services:
            self._local_services = services
            self._engine.update_record()

    def _reserve(self, wanted: dict[str, DaemonSpec]) -> None:
        """Reserves these daemons for this node, and publishes that to the peers. Those that no other node could run need
        it only for their resources."""
        reserved = frozenset(name for name, spec in wanted.items() if spec.resources)
        running = frozenset(
            name for name, spec in wanted.items() if not spec.resources and not is_bound_to_node(spec)
        )
        if (reserved, running) != (self._reserved, self._running):
            self._reserved, self._running = reserved, running
            self._engine.update_record()

    def _find_lacking_resources(self, wanted: dict[str, DaemonSpec], running: set[str]) -> dict[str, str]:
        """Returns daemons that can't start for lack of resources, with the reason. Only classes that declare their own
        needs are checked, and only those that don't run yet."""
        declared = {
            name: needs
            for name, needs in self._required_resources.items()
            if name in wanted and wanted[name].resources is None
        }
        me, has, reservations = (
            self._context.id,
            _capacity_of(self._swim.local.record),
            ResourceReservations(),
        )
        reserved_needs = [spec.resources for spec in wanted.values() if spec.resources is not None]
        for needs in (*reserved_needs, *(needs for name, needs in declared.items() if name in running)):
            reservations.reserve(me, UNKNOWN, needs)
        new = sorted(declared.keys() - running)
        return {name: why for name in new if (why := reservations.reserve(me, has, declared[name]))}

    def _find_lacking_secrets(self, wanted: dict[str, DaemonSpec], running: set[str]) -> dict[str, str]:
        """Returns daemons that can't start for lack of a secret, with the reason. Those that run keep running."""
        why_missing = self._context.place.secrets.why_missing
        return {
            name: why
            for name in wanted.keys() - running
            if (why := next(filter(None, map(why_missing, wanted[name].secrets.values())), ""))
        }

    def _settle_left_s(self) -> float:
        """Returns the seconds left to wait, after joining, for peers that this node has not met yet."""
        if self._joined_at is None:
            self._joined_at = time.monotonic()
        return self._joined_at + JOIN_SETTLE_S - time.monotonic()

    def _publish_intent(self, intent: DaemonIntent) -> None:
        name = str(intent.daemon)
        if self._published.get(name) == intent:
            return
        if intent.intent == "none":
            self._published.pop(name, None)
        else:
            self._published[name] = intent
        self._engine.publish_nowait(intent)

    def _candidates(self) -> list[Candidate]:
        swim, runs, keeps = self._swim, self.running_by_node(), self.kept_by_node()
        others = [
            _candidate_of(
                member, member.present and may_run(member.state.word, member.record.maintenance), keeps, runs
            )
            for member in swim.members.values()
        ]
        # This node stays a candidate in its own view while it is drained: the engine holds the daemons back, and the
        # exit from maintenance waits for them.
        return [_candidate_of(swim.local, True, keeps, runs), *others]

    def close(self) -> None:
        """Cancels the scheduled evaluation."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def daemon(self, name: str) -> DaemonSpec | None:
        """Returns a daemon of the spec in force by its name, or None."""
        return next((daemon for daemon in self.spec.daemon if daemon.name == name), None)


def _placement_facts(member: Member) -> tuple[object, ...]:
    """Returns the facts of a member that matter for placement."""
    r = member.record
    able = member.present and may_run(member.state.word, r.maintenance) and not r.runs_no_programs
    return r.name, r.kind, r.tags, able, r.takes_no_work, r.workstation, r.keeps, r.millicores, r.memory_mib


def _candidate_of(
    member: Member,
    eligible: bool,
    keeps: Mapping[int, frozenset[str]],
    runs: Mapping[int, frozenset[str]] = {},
) -> Candidate:
    record = member.record
    return Candidate(
        id=record.id,
        name=record.name,
        kind=record.kind,
        tags=dict(record.tags),
        eligible=eligible and not record.runs_no_programs,
        cordoned=record.takes_no_work,
        workstation=record.workstation,
        keeps=keeps.get(record.id, frozenset()),
        capacity=_capacity_of(record),
        runs=runs.get(record.id, frozenset()),
        by_rank=not supports(record, STAYING_DAEMONS),
    )


def _capacity_of(record: Record) -> Capacity:
    mib = record.memory_mib
    return Capacity(record.millicores, None if mib is None else mib * MIB)
