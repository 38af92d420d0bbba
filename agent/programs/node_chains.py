"""Chains of one node: its own feeds, the feeds it holds for others, and the folded admin chain with its consequences.

The admin chain has the roles of operators and the desired state of the mesh. Records of it are folded however they
arrive, and the followers are notified. The node's own journal is a feed like the others: three members hold a copy, so
the last records of a node can be read from them when it is gone.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import re
import time
from collections.abc import Callable, Coroutine
from typing import Any

from agent.chain.admin import audit_rows
from agent.chain.admin.admin_chain import AdminChain
from agent.chain.admin.admin_state import AdminState
from agent.chain.admin.admin_state import Spec as SpecInForce
from agent.chain.admin.audit_reader import AuditReader
from agent.chain.admin.unstored_access import UnstoredAccess
from agent.chain.hlc import Position
from agent.chain.journal.effects import record_effect
from agent.chain.replication.feed_server import ADMIN, ALERTS, JOBS
from agent.chain.replication.feed_store import FeedStore
from agent.chain.replication.journal_feed import JournalFeed
from agent.chain.replication.rendezvous import node_chain
from agent.chain.replication.replicator import Committed, Replicator
from agent.context.node_context import NodeContext
from agent.core.api.audit import AuditRecord
from agent.core.api.specs import SpecReach
from agent.core.lists.list_spec import Row
from agent.core.ops.message import NAMESPACE, Op, role_suffices
from agent.core.ops.operators_file import Operators
from agent.mesh.access.authority import Authority
from agent.mesh.admission.genesis_file import restore_genesis
from agent.mesh.network.connections import ConnectionPool
from agent.mesh.network.duplicate_identity import PROCESS, TWINS, DuplicateIdentity, encode_process
from agent.process.event_log import wall_ms
from agent.process.home.own_keys import WatchedFingerprint
from agent.process.shutdown import Shutdown
from agent.process.system.disk_threads import is_stalled
from agent.process.tasks import Tasks
from agent.process.ticker import longer_when_idle, tick_or_event
from agent.programs.build_support import BuildSupport
from agent.programs.commit_checks import CommitChecks
from agent.programs.copies.member_fitness import NonHosts
from agent.programs.copies.user_chains import APPEND, UserChains
from agent.programs.engine import Engine
from agent.programs.reconciler.inputs import LocalFailure
from agent.programs.restore import OperatorStateRestore, SpecBackup
from agent.programs.spec_trial import SpecTrial
from agent.spec.parser import read_spec
from agent.spec.spec_file import FleetSpec
from discovery import sshsig
from discovery.errors import LocalError, Refused
from discovery.identity import id_text
from discovery.lifecycle import Evidence
from discovery.member import addr_text
from discovery.sshsig import SignerKey
from discovery.swim import Swim
from discovery.wording import some_names

COMMIT_WAIT_S = 1.5
"""Time that an op waits until a second node has it. Afterwards the op counts all the same, reported as stored on this
node alone."""
LAST_RESULT_WAIT_S = 0.3
FOLD_EVERY_S = 5.0
SAVE_EVERY_S = 60.0
DEAD_NODE_TTL_S = 24 * 3600.0
NODE_ID = re.compile(r"\b[0-9a-f]{16}\b")
GENESIS = "genesis roster"
"""Key of the roster's hash in the push/pull notes, among the names of chains."""
MAX_OTHER_ROSTERS = 10_000
SPEC_FETCH_S = 30.0
MAX_NAMED = 8


class NodeChains:
    """All chains of a node. Construct it before the node listens; `begin` folds what is on disk, `run` replicates.

    `name_of` returns the name of a node for people. `build_support` refuses records that an older node of the mesh couldn't
    read.
    """

    def __init__(
        self,
        context: NodeContext,
        swim: Swim,
        life: Shutdown,
        engine: Engine,
        connections: ConnectionPool,
        build_support: BuildSupport,
        name_of: Callable[[int], str],
    ) -> None:
        me = self._context = context
        self._swim = swim
        self._engine = engine
        self._name_of = name_of
        self._topics = context.topics
        self.store = FeedStore(
            me.place.path / "chains.db",
            me.identity,
            me.mesh,
            wrote_before=me.place.ran_before,
            read_only=me.place.read_only,
        )
        self.journal = JournalFeed(me.journal, me.identity.pub, node_chain(me.id))
        self.replicas = Replicator(
            self.store,
            me=me.id,
            members=lambda: swim.members,
            present_peers=lambda: swim.present,
            call=connections.call_queued,
            journal=self.journal,
        )
        self.replicas.non_hosts = NonHosts(swim).ids
        self.users = UserChains(
            self.replicas,
            me=me.id,
            mesh=me.mesh,
            members=lambda: swim.members,
            identify_signer=self._authorize_append,
            name_of=name_of,
            ready=lambda: engine.loop.life.joined and not life.stopping,
        )
        self.store.changed.subscribe(self._changed)
        genesis, lost = restore_genesis(me.home, me.mesh, me.journal)
        self._losses = [lost] if lost else []
        """Losses of files beside the chains, one line each."""
        self._genesis = _roster_hash(genesis)
        self._other_genesis: set[int] = set()
        """Members whose mesh began with other operators than this node's."""
        self.admin = AdminChain(
            self.store,
            self.replicas,
            me.identity,
            me.mesh,
            genesis,
            limit_bytes=me.settings.admin_chain_limit,
        )
        unstored = UnstoredAccess(self.store, me.mesh, self.admin.state, self._release_reserve)
        self.store.make_room = unstored.handle_refusal
        self.authority = Authority(
            Operators(me.home.operators_file), unstored.state, WatchedFingerprint(me.home.operator_key_file)
        )
        """Judges keys by this host's operators file and the mesh's roster."""
        self.audit = AuditReader(self.admin, self.store, me.journal, own=node_chain(me.id), me=me.id)
        self.spec = FleetSpec()
        """The spec in force on this node."""
        self.spec_record: SpecInForce | None = None
        self._unreadable_spec: SpecInForce | None = None
        self._why_unreadable = ""
        self._spec_wanted_s = 0.0
        self._chain_spec: SpecInForce | None = None
        """The spec in force by the admin chain, even if its content is missing or unreadable here."""
        self._build_support = build_support
        self.trial = SpecTrial(me.journal, build_support.hosts, self._end_trial)
        """The spec in force, while it waits to be confirmed."""
        self._apply_lock = asyncio.Lock()
        self._checks = CommitChecks(swim, build_support, self.admin, self.trial)
        self.duplicates = DuplicateIdentity(lambda reason: me.events.emit("node.twins", reason=reason))
        self._spec_backup = SpecBackup(me.journal)
        self._restore = OperatorStateRestore(me, engine, self.store, self.admin)
        self._admin_changed: asyncio.Event = asyncio.Event()
        self._tasks = Tasks("chains", expected=(Refused,))

    async def _release_reserve(self) -> bool:
        """Frees a piece of the disk reserve, unless the write failed for another reason than a full disk."""
        if is_stalled() or not await self._context.place.is_short_of_room():
            return False
        return await self._context.journal.release_reserve()

    async def begin(self) -> None:
        """Folds the chains that are on disk. If that fails, daemons go on by this node's own copy of the spec."""
        try:
            state = await self.admin.load()
            self._topics.admin_state_changed.publish(state)
            self._apply_spec(state)
        except Exception:
            self._use_own_spec(lost=True)
            raise
        if state.spec is None:
            self._use_own_spec(lost=self.store.lost)

    def _use_own_spec(self, *, lost: bool) -> None:
        if (kept := self._spec_backup.fallback(lost=lost)) is not None and kept != self.spec:
            self.spec = kept
            reason = "the chain with this spec was lost; this node uses its own copy: apply the spec again"
            self._context.events.emit("spec.kept", reason=reason)
            self._topics.spec_accepted.publish(kept)

    async def follow_admin_chain(self) -> None:
        """Folds new records of the admin chain and applies them. Reports each problem once."""
        await self._restore.report_former_nodes()
        saved_at = time.monotonic()
        reported: list[str] = []
        for problem in self._context.journal.problems:  # the event log has them; the engine did not exist yet
            self._engine.publish_nowait(LocalFailure("journal", "journal.db", problem))
        while True:
            problems = self._damage()
            for problem in problems:
                if problem not in reported:
                    self._context.events.emit("chains.damaged", reason=problem)
                    self._engine.publish_nowait(LocalFailure("chains", "chains.db", problem))
            reported = problems
            await tick_or_event(longer_when_idle(FOLD_EVERY_S), self._admin_changed)
            self._admin_changed.clear()
            state = await self.admin.catch_up()
            self._topics.admin_state_changed.publish(state)
            self._apply_spec(state)
            await self._restore.apply()
            self.audit.drop_idle_index()
            if time.monotonic() - saved_at >= SAVE_EVERY_S:
                saved_at = time.monotonic()
                await self.admin.save()

    async def close(self) -> None:
        """Ends the running tasks. Every op that was answered is on disk already."""
        self.trial.close()
        await self._tasks.close()
        await self.replicas.stop()
        with contextlib.suppress(Refused, TimeoutError):
            async with asyncio.timeout(1.0):
                await self.admin.save()
        await self.store.close()

    def note(self) -> list[object]:
        """Returns this node's part of a push/pull: the hash of its first roster, and the head of each chain kept here."""
        me = self._context
        addr = next(iter(self._swim.local.record.addrs), me.local_addr)
        process = encode_process(me.name, addr_text(addr), me.start_ms)
        return [
            [GENESIS, self._genesis],
            [PROCESS, process],
            [TWINS, self.duplicates.findings()],
            *self.replicas.checksums(),
        ]

    def heard(self, node: int, note: object, *, act: bool = False) -> None:
        """Takes a member's part of a push/pull."""
        self.replicas.handle_checksums(node, note, act=act)
        match note:
            case [[str(first), bytes(mark)], *rest] if first == GENESIS:
                self._compare_rosters(node, mark)
                match rest:
                    case [[str(second), bytes(process)], *_] if second == PROCESS:
                        self.duplicates.observe(node, process)
                match rest:
                    case [_, [str(third), bytes(findings)], *_] if third == TWINS:
                        self.duplicates.merge(findings)

    def _compare_rosters(self, node: int, genesis: bytes) -> None:
        """Reports, once, a member whose mesh began with another roster: it will judge the same records differently."""
        if genesis == self._genesis:
            self._other_genesis.discard(node)
        elif node not in self._other_genesis and len(self._other_genesis) < MAX_OTHER_ROSTERS:
            self._other_genesis.add(node)
            name = self._name_of(node)
            why = f"{name} started with different operators than {self._context.name}: compare genesis_operators"
            self._context.events.emit("roster.differs", other=name, reason=why)

    # --- folded state

    def _changed(self, chain: str) -> None:
        if chain == ADMIN:
            self._admin_changed.set()
        elif chain == ALERTS:
            self._topics.alert_records_changed.publish()
        elif chain == JOBS:
            self._topics.job_records_changed.publish()
        self.users.notify_readers(chain)

    def _authorize_append(self, signer: SignerKey, op: Op, made: Position) -> str:
        """Returns the operator who signed a record of a user's chain. Raises Refused unless that key has the role, by
        the roster or by this host's own operators file."""
        operator = self.authority.judge_for_peer(signer.blob, op.message.issued_at_ms, made)
        if not role_suffices(operator.role, op.role):
            raise Refused("role", f"{op.verb} needs role {op.role}, {operator.comment} has {operator.role}")
        return str(operator.comment)

    def _apply_spec(self, state: AdminState) -> None:
        if (wanted := self.trial.spec_in_force(state.spec)) != self._chain_spec:
            self._chain_spec, self._spec_wanted_s = wanted, time.monotonic()
        if wanted is None and self.spec_record is not None:  # the only spec became void
            gone, self.spec, self.spec_record = self.spec_record, FleetSpec(), None
            self._spec_backup.save(None)
            if state.spec is None:
                self._context.events.emit("spec.void", op_id=gone.op_id, by=gone.by)
            self._topics.spec_accepted.publish(self.spec)
        if wanted is None or wanted in (self.spec_record, self._unreadable_spec):
            return
        content = self.admin.spec_bytes(wanted)
        if content is None:
            return  # missing content is fetched, and this runs again when it arrives
        text = content.decode("utf-8", "replace")
        try:
            spec = read_spec(text, in_force=True)
        except LocalError as error:
            self._unreadable_spec, self._why_unreadable = wanted, str(error)
            self._context.events.emit("spec.unreadable", op_id=wanted.op_id, by=wanted.by, reason=str(error))
            return
        changes = None
        if self.spec_record is not None:
            from agent.spec.diff import changes_text  # late: a start needs no comparison

            changes = changes_text(self.spec, spec)
        held, self.spec, self.spec_record = self.spec_record, spec, wanted
        if held is not None and (other := state.unseen.get(held.op_id)) is not None:
            reason = f"replaced by command {other}, whose author had not seen it; check `qd apply --show`"
            self._context.events.emit("spec.superseded", op_id=held.op_id, by=held.by, reason=reason)
        self._spec_backup.save(text)
        self._context.events.emit("spec.applied", op_id=wanted.op_id, by=wanted.by, reason=changes)
        self._topics.spec_accepted.publish(spec)

    def _end_trial(self, spec: SpecInForce) -> None:
        """Goes back to the spec before, because nobody confirmed this one in time."""
        what = f"spec {spec.op_id}"
        why = "not confirmed in time, so the previous spec is active again"
        record_effect(self._context.journal, "undo", spec.op_id, spec.by, "done", why, what)
        reason = f"{what}: {why}"
        self._context.events.emit("unconfirmed.undone", op_id=spec.op_id, by=spec.by, reason=reason)
        self._admin_changed.set()
        if spec.position.node == self._context.id:
            self._commit(self.admin.commit_own_state("spec_undone", spec=spec.op_id))

    @property
    def spec_missing(self) -> bool:
        """True if a spec is in force but this node can't apply one: the content has not arrived yet, or was written for a
        later version."""
        return self._chain_spec is not None and self.spec_record is None

    async def too_old_for_spec(self) -> list[str]:
        """Returns the names of the live nodes that can't read the spec in force, since they came after it."""
        content = None if self.spec_record is None else self.admin.spec_bytes(self.spec_record)
        return [] if content is None else await self._build_support.unable_to_read(content)

    def spec_problems(self) -> list[str]:
        """Returns a line if this node doesn't follow the spec in force, although it has had the time to fetch it."""
        if self._chain_spec in (None, self.spec_record):
            return []
        result = (
            "runs none of its daemons and checks" if self.spec_record is None else "uses the previous one"
        )
        if self._chain_spec == self._unreadable_spec:
            return [f"this node can't read the active spec, and {result}: {self._why_unreadable}"]
        is_late = time.monotonic() - self._spec_wanted_s > SPEC_FETCH_S
        if not is_late:
            return []
        return [f"this node can't fetch the active spec, and {result}; `qd apply` it again"]

    # --- commits

    async def commit(
        self, op: Op, message: bytes, signature: str, by: str, content: bytes | None = None
    ) -> Committed:
        """Commits an op that this node accepted to the admin chain, or an append to the user's chain that it names.
        Raises Refused if the roster or the rules of the chain forbid the record; then nothing was written."""
        signer = sshsig.verify(message, signature, NAMESPACE)
        if op.verb == APPEND:
            self.authority.require_roster_role(signer.blob, op.role, wall_ms(), "append")
            return await self.users.append(op, message, signature, by, content)
        # The `base` of a spec is checked before its record is written. No other spec may come in between.
        async with self._apply_lock if op.verb == "apply" else contextlib.nullcontext():
            await self._checks.check(op, signer, content, self.spec_record)
            spec = content if op.verb == "apply" else None  # the value of a secret is stored apart
            committed: Committed = await self.admin.commit_op(
                message, signature, by, spec, timeout_s=COMMIT_WAIT_S
            )
            state = await self.admin.catch_up()
            self._topics.admin_state_changed.publish(state)
            self._apply_spec(state)
        return committed

    async def result(self, op_id: str, verb: str, result: str, reason: str | None, *, last: bool) -> None:
        """Commits the result of an op beside it, if the op is on the admin chain. `last`: the process is about to end,
        so the commit is awaited."""
        if verb == APPEND:
            return
        work = self._commit(self.admin.commit_result(op_id, verb, result, reason))
        if last:
            await asyncio.wait([work], timeout=LAST_RESULT_WAIT_S)

    def _commit(self, commit: Coroutine[Any, Any, object]) -> asyncio.Task[object]:
        """Runs a commit in the background, and publishes the disk's refusal."""

        def ended(task: asyncio.Task[object]) -> None:
            if not task.cancelled() and isinstance(why := task.exception(), Refused):
                self._topics.write_refused.publish(why)

        task = self._tasks.spawn(commit)
        task.add_done_callback(ended)
        return task

    # --- views

    def with_names(self, row: AuditRecord) -> AuditRecord:
        """Returns an audit row with node names in place of node ids."""
        if row["target"] is not None:
            row["target"] = self._name_for_id(row["target"])
        row["node"] = self._name_for_id(row["node"])
        return row

    def _name_for_id(self, text: str) -> str:
        """Returns the node's name if `text` is a node id, and otherwise `text`."""
        # Other nodes wrote the audit records, so a field may have another type.
        if isinstance(text, str) and NODE_ID.fullmatch(text):
            return self._name_of(int(text, 16))
        return text

    def operators(self) -> list[Row]:
        """Returns the roster, and the keys that were revoked."""
        state = self.admin.state()
        return audit_rows.operator_rows(state, {key: self.admin.last_position(key) for key in state.roster})

    def spec_reach(self) -> SpecReach:
        """Returns the live members that have the spec in force. Only the node that committed the spec knows that."""
        held, me = self.spec_record, self._context
        if held is None or held.position.node != me.id:
            return {"reached": [me.name] if held is not None else [], "missed": []}
        having = set(self.replicas.confirmed_by(ADMIN, held.position.number))
        others = {m.id: m.record.name for m in self._swim.members.values() if m.present}
        reached = [name for other, name in others.items() if other in having]
        missed = [name for other, name in others.items() if other not in having]
        return {"reached": sorted([me.name, *reached]), "missed": sorted(missed)}

    def dead_nodes(self) -> dict[int, str]:
        """Returns the names of the nodes that have died recently, by id."""
        now = time.monotonic()
        return {
            member.id: member.record.name for member in self._swim.members.values() if not member.present
        } | {
            gone: stone.name
            for gone, stone in self._swim.tombstones.items()
            if stone.evidence is not Evidence.LEFT and now - stone.at < DEAD_NODE_TTL_S
        }

    def failures_of_dead(self) -> list[Row]:
        """Returns the recent failures of dead nodes, as far as their chains are held here."""
        rows: list[Row] = []
        for gone, name in self.dead_nodes().items():
            box = self.replicas.local_postmortem(gone)
            for failure in box.failures if box is not None else ():
                row = {
                    **failure,
                    "age_ms": max(0, wall_ms() - failure["at_ms"]),
                    "node": name,
                    "node_id": id_text(gone),
                    "mesh": self._context.mesh,
                    "from_replica": self._context.name,
                }
                until_ms = failure["until_ms"]
                row["until_ms"] = None if until_ms is None else max(0, until_ms - wall_ms())
                rows.append(row)
        return rows

    def problems(self) -> list[str]:
        """Returns damage, disagreements and lack of room, one line each."""
        found = [*self._damage(), *self.duplicates.problems(), *filter(None, [self.admin.size_warning()])]
        lock_out = self.admin.state().lock_out
        if lock_out is not None and lock_out.generation is None:
            found.append(
                "a lock-out was interrupted, so no other node can join; repeat the command with --stolen"
            )
        if others := sorted(self._name_of(node) for node in self._other_genesis):
            names = some_names(others, MAX_NAMED)
            path = self._context.home.mesh_genesis_file(self._context.mesh)
            found.append(f"{names}: started with different operators than this node; compare {path} on both")
        return found

    def _damage(self) -> list[str]:
        """Returns lost, altered and forked chains. Forks of nodes that are gone are left out, and so are those in a
        journal that others hold now: they no longer matter."""
        live = self._swim.present
        frozen = (
            feed for feed in self.store.forked_feeds() if feed.node in live or feed.node == self._context.id
        )
        held = (feed for feed in frozen if not feed.is_journal or self.replicas.is_kept(feed.chain))
        forked = [self.store.fork_problem(feed) for feed in held]
        problems = dict.fromkeys([*self.store.problems, *forked])
        return [
            *self._losses,
            *(NODE_ID.sub(lambda id: self._name_of(int(id[0], 16)), each) for each in problems),
        ]

    def counters(self) -> dict[str, int]:
        counters = self.store.counters.items()
        found = {f"chain.{c}": n for c, n in counters if "refused" in c or c == "unsupported_version"}
        found |= {f"chain.{code}": n for code, n in self.replicas.counters.items() if code == "malformed"}
        return found


def _roster_hash(genesis: str) -> bytes:
    """Returns a hash of the roster that ignores comments, blank lines and order."""
    lines = sorted({line.strip() for line in genesis.splitlines() if line.strip() and line.strip()[0] != "#"})
    return hashlib.sha256("\n".join(lines).encode()).digest()[:8]
