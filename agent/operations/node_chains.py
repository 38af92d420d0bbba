"""Owns a node's replicated logs (chains), and applies the admin chain to the node.

The admin chain holds the operators' roles and the mesh's desired state. Each new record, local or replicated, updates
the admin state and notifies its subscribers. The node's own journal is replicated to three members, so that its last
records can be read after the node goes down.
"""

import asyncio
import contextlib
import hashlib
import logging
import re
import time
from collections.abc import Callable, Coroutine
from typing import Any

from agent.chain.admin.access_record import AccessRecord, is_access_op
from agent.chain.admin.admin_chain import AdminChain
from agent.chain.admin.admin_state import AdminState
from agent.chain.admin.admin_state import Spec as SpecRecord
from agent.chain.hlc import ORIGIN, Position
from agent.chain.journal.effects import record_effect
from agent.chain.replication.admin_copy import AdminCopy
from agent.chain.replication.feed_server import ADMIN, ALERTS, JOBS
from agent.chain.replication.feed_store import FeedStore
from agent.chain.replication.journal_feed import JournalFeed
from agent.chain.replication.rendezvous import node_chain
from agent.chain.replication.replicator import CommitResult, Replicator
from agent.context.node_context import NodeContext
from agent.mesh.access.authority import Authority, KeyUses
from agent.mesh.access.authorization import AuthorizedOp
from agent.mesh.admission.access_sync import AccessSync
from agent.mesh.federation.fanout import Fanout
from agent.mesh.network.connections import ConnectionPool
from agent.mesh.network.duplicate_identity import PROCESS, TWINS, DuplicateIdentity, encode_process
from agent.operations.commit_checks import CommitChecks
from agent.operations.data_loss import DataLoss
from agent.operations.restore import OperatorStateRestore, SpecBackup
from agent.operations.spec_trial import SpecTrial
from agent.programs.engine import Engine
from agent.programs.reconciler.inputs import LocalFailure
from agent.protocol.api.audit import AuditRecord
from agent.protocol.lists.defects import DATA_LOSS, REVOKED_KEY, SPLIT
from agent.protocol.lists.list_spec import Row
from agent.protocol.lists.listing import UnreadSource
from agent.protocol.ops.message import NAMESPACE, Op, role_suffices
from agent.protocol.ops.operators_file import Operators
from agent.spec.builtin_alerts import without_inheritance
from agent.spec.parser import read_spec
from agent.spec.spec_file import FleetSpec
from agent.storage.member_fitness import NonHosts
from agent.storage.user_chains import APPEND, UserChains
from agent.system.home.own_keys import WatchedFingerprint
from agent.system.runtime import activity
from agent.system.runtime.event_log import wall_ms
from agent.system.runtime.shutdown import Shutdown
from agent.system.runtime.tasks import Tasks
from agent.system.runtime.ticker import fallback_tick
from discovery import sshsig
from discovery.error_log import log_and_ignore
from discovery.errors import LocalError, Refused
from discovery.identity import id_text
from discovery.lifecycle import Evidence
from discovery.member import addr_text
from discovery.sshsig import SignerKey
from discovery.swim import Swim
from discovery.time_units import DAY_S
from discovery.wording import some_names
lazy from agent.chain.admin.audit_reader import AuditReader
lazy from agent.spec.diff import changes_text

logger = logging.getLogger(__name__)

COMMIT_WAIT_S = 1.5
"""Time to wait for an op to reach a second node. After that, the op succeeds but is reported as unreplicated."""
LAST_RESULT_WAIT_S = 0.3
FOLD_EVERY_S = 5.0
SAVE_EVERY_S = 60.0
DEAD_NODE_TTL_S = DAY_S
NODE_ID = re.compile(r"\b[0-9a-f]{16}\b")
GENESIS = "genesis roster"
"""Key for the hash of the mesh's initial operator list in a push/pull message. Chain names are keys there too."""
MAX_OTHER_ROSTERS = 10_000
SPEC_FETCH_S = 30.0
MAX_NAMED = 8


class NodeChains:
    """Stores, replicates and appends to a node's replicated logs, which are called chains.

    Create this before the node accepts connections. `begin` loads the stored chains, and `follow_admin_chain` applies
    new records. `name_of` returns a node's display name.
    """

    def __init__(
        self,
        context: NodeContext,
        swim: Swim,
        life: Shutdown,
        engine: Engine,
        connections: ConnectionPool,
        fanout: Fanout,
        access: AccessSync,
        name_of: Callable[[int], str],
    ) -> None:
        self._context = context
        self._swim = swim
        self.access = access
        self._engine = engine
        self._name_of = name_of
        self._topics = context.topics
        self.store = FeedStore(
            context.folder.path / "chains.db",
            context.identity,
            context.mesh,
            wrote_before=context.folder.ran_before,
            read_only=context.folder.read_only,
        )
        self.journal = JournalFeed(context.journal, context.identity.pub, node_chain(context.id))
        self.replicas = Replicator(
            self.store,
            me=context.id,
            members=lambda: swim.members,
            present_peers=lambda: swim.present,
            call=connections.call_queued,
            journal=self.journal,
        )
        self.replicas.non_hosts = NonHosts(swim).ids
        self.users = UserChains(
            self.replicas,
            me=context.id,
            mesh=context.mesh,
            members=lambda: swim.members,
            identify_signer=self._authorize_append,
            name_of=name_of,
            ready=lambda: engine.loop.life.joined and not life.stopping,
        )
        self.store.changed.subscribe(self._on_chain_changed)
        lost = access.own.genesis_warning
        self._losses = [lost] if lost else []
        """Messages about lost files other than the chain database."""
        self._genesis = _roster_hash(access.own.access.genesis)
        self._other_genesis: set[int] = set()
        """Members whose initial operator list differs from this node's."""
        self.admin = AdminChain(
            self.store,
            self.replicas,
            context.identity,
            lambda: access.own.access,
            limit_bytes=context.settings.admin_chain_limit,
        )
        self.authority = Authority(
            Operators(context.home.operators_file),
            self.admin.state,
            WatchedFingerprint(context.home.operator_key_file),
        )
        """Authorizes keys against this host's operators file and the mesh's roster."""
        self._audit: AuditReader | None = None
        self.spec = FleetSpec()
        """The spec that is active on this node."""
        self.spec_record: SpecRecord | None = None
        self._unreadable_spec: SpecRecord | None = None
        self._spec_error = ""
        self._spec_wanted_s = 0.0
        self._chain_spec: SpecRecord | None = None
        """The active spec according to the admin chain, even if this node can't fetch or parse its content."""
        self.trial = SpecTrial(context.journal, self._other_hosts, self._end_trial)
        """Tracks a spec that was applied with `--confirm`, until it is confirmed or rolled back."""
        self._apply_lock = asyncio.Lock()
        self._checks = CommitChecks(swim, fanout, self.admin, self.trial)
        self.duplicates = DuplicateIdentity(lambda reason: context.events.emit("node.twins", reason=reason))
        self.spec_backup = SpecBackup(context.journal)
        self._admin_copy = AdminCopy(self.store, context.mesh)
        self.data_loss = DataLoss(context, self.store)
        self._key_uses = KeyUses(context.journal, context.name, id_text(context.id))
        self._restore = OperatorStateRestore(context, engine, self.store, self.admin)
        self._admin_changed: asyncio.Event = asyncio.Event()
        self._tasks = Tasks("chains", expected=(Refused,))

    def _other_hosts(self) -> dict[str, str]:
        """Returns the names of the other live hosts, by node id."""
        records = (member.record for member in self._swim.members.values() if member.present)
        return {id_text(record.id): record.name for record in records if record.is_host}

    async def begin(self) -> None:
        """Loads the admin chain from disk. If that fails, the daemons keep running under the local backup of the spec."""
        try:
            await self._sync_admin_copy()
            state = await self.admin.load()
            self.data_loss.begin(state)
            self._publish(state)
        except Exception:
            self._use_spec_backup()
            raise
        if self.data_loss.lacks_spec(state.spec):
            self._use_spec_backup()

    def _publish(self, state: AdminState) -> None:
        spec = self.spec if self.spec_record == state.spec else None
        self._topics.admin_state_changed.publish(self.data_loss.update(state, spec))
        self._key_uses.update(state)
        self._apply_spec(state)

    def record_key_use(self, authorized: AuthorizedOp) -> None:
        self._key_uses.record(authorized, wall_ms(), is_alone=not self._other_hosts())

    async def _sync_admin_copy(self) -> None:
        """Backs up the replicated admin log locally, or repairs it from that backup, while no other host is running."""
        is_writable_host = self._swim.local.record.is_host and not self._context.folder.read_only
        if is_writable_host and not self._other_hosts():
            await self._admin_copy.sync()

    def unread(self) -> list[UnreadSource]:
        return [UnreadSource("spec", problem) for problem in self.spec_problems()]

    def defects(self) -> dict[str, list[str]]:
        """Returns messages about problems with this node's stored data and access, grouped by subject, such as "journal"."""
        return {
            "operators": [str(problem) for problem in self.authority.problems],
            "chains": self.problems(),
            "journal": list(self._context.journal.problems),
            "spec": self.spec_problems(),
            DATA_LOSS: self.data_loss.problems(is_alone=not self._other_hosts()),
            REVOKED_KEY: self._key_uses.problems(),
            SPLIT: self.access.split_problems(),
        }

    def _use_spec_backup(self) -> None:
        backup = self.spec_backup.load()
        if backup is not None and backup != self.spec:
            self.spec = backup
            reason = "the chain with this spec was lost; this node uses its own copy; see `qd status`"
            self._context.events.emit("spec.kept", reason=reason)
            self._topics.spec_accepted.publish(backup)
            self._admin_changed.set()  # a new spec resets the alerts' contacts, which may be lost too

    async def follow_admin_chain(self) -> None:
        """Applies new records of the admin chain to this node until cancelled. Reports any chain damage once."""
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
            if await fallback_tick(FOLD_EVERY_S, self._admin_changed):
                activity.note()
            self._admin_changed.clear()
            self.access.own.reload()
            state = await self.admin.catch_up()
            self._publish(state)
            await self.access.own.save()
            await self._restore.apply()
            await self._sync_admin_copy()
            if self._audit is not None:
                self._audit.drop_idle_index()
            if time.monotonic() - saved_at >= SAVE_EVERY_S:
                saved_at = time.monotonic()
                await self.admin.save()

    async def close(self) -> None:
        """Stops the background tasks and closes the store. Every acknowledged op is already on disk."""
        self.trial.close()
        await self._tasks.close()
        await self.replicas.stop()
        with log_and_ignore(logger, "saving the admin state", Refused, TimeoutError):
            async with asyncio.timeout(1.0):
                await self._sync_admin_copy()
                await self.admin.save()
        await self.store.close()

    def sync_note(self) -> list[object]:
        """Returns the data that this node attaches to each periodic exchange of member lists.

        It has a hash of the founding operators, data for detecting cloned hosts, and the head of each replicated log.
        """
        context = self._context
        addr = next(iter(self._swim.local.record.addrs), context.local_addr)
        process = encode_process(context.name, addr_text(addr), context.start_ms)
        return [
            [GENESIS, self._genesis],
            [PROCESS, process],
            [TWINS, self.duplicates.findings()],
            *self.replicas.checksums(),
        ]

    def handle_sync_note(self, node: int, note: object, *, act: bool = False) -> None:
        """Processes the data that the member `node` attached to an exchange of member lists. See `sync_note`."""
        self.replicas.handle_checksums(node, note, act=act)
        match note:
            case [[str(first), bytes(roster_hash)], *rest] if first == GENESIS:
                self._compare_rosters(node, roster_hash)
                match rest:
                    case [[str(second), bytes(process)], *_] if second == PROCESS:
                        self.duplicates.observe(node, process)
                match rest:
                    case [_, [str(third), bytes(findings)], *_] if third == TWINS:
                        self.duplicates.merge(findings)

    def _compare_rosters(self, node: int, genesis: bytes) -> None:
        """Reports once that a member has a different list of founding operators, and so may accept different records."""
        if genesis == self._genesis:
            self._other_genesis.discard(node)
        elif node not in self._other_genesis and len(self._other_genesis) < MAX_OTHER_ROSTERS:
            self._other_genesis.add(node)
            name = self._name_of(node)
            reason = f"{name} started with different operators than {self._context.name}: compare genesis_operators"
            self._context.events.emit("roster.differs", other=name, reason=reason)

    # --- folded state

    def access_changed(self) -> None:
        self._admin_changed.set()

    def _on_chain_changed(self, chain: str) -> None:
        if chain == ADMIN:
            self._admin_changed.set()
        elif chain == ALERTS:
            self._topics.alert_records_changed.publish()
        elif chain == JOBS:
            self._topics.job_records_changed.publish()
        self.users.notify_readers(chain)

    def _authorize_append(self, signer: SignerKey, op: Op, made: Position) -> str:
        """Returns the name of the operator who signed a record for a user-defined chain.

        Raises Refused unless the roster or this host's operators file gives the key the required role.
        """
        operator = self.authority.authorize_replicated(signer.blob, op.message.issued_at_ms, made)
        if not role_suffices(operator.role, op.role):
            logger.debug("append refused: it needs role %s", op.role)
            raise Refused("role", f"{op.verb} needs role {op.role}, {operator.comment} has {operator.role}")
        return str(operator.comment)

    def _apply_spec(self, state: AdminState) -> None:
        """Activates the admin chain's current spec, if it has changed and this node can read it."""
        # Without a spec, a removed node runs no daemons, checks or patch windows.
        is_removed = state.is_locked_out(id_text(self._context.id))
        is_outdated = self.data_loss.lacks_spec(state.spec)
        wanted = None if is_removed or is_outdated else self.trial.spec_in_force(state.spec)
        if wanted != self._chain_spec:
            self._chain_spec = wanted
            self._spec_wanted_s = time.monotonic()
        if is_removed and self.spec_record is None and self.spec != FleetSpec():  # it ran under its backup
            self.spec = FleetSpec()
            self._topics.spec_accepted.publish(self.spec)
        if wanted is None and self.spec_record is not None:  # the only spec became void
            voided = self.spec_record
            self.spec = FleetSpec()
            self.spec_record = None
            self.spec_backup.save(None)
            if state.spec is None:
                self._context.events.emit("spec.void", op_id=voided.op_id, by=voided.by)
            self._topics.spec_accepted.publish(self.spec)
        if wanted is None or wanted in (self.spec_record, self._unreadable_spec):
            return

        content = self.admin.spec_bytes(wanted)
        if content is None:
            return  # missing content is fetched, and this runs again when it arrives
        text = content.decode("utf-8", "replace")
        try:
            spec = read_spec(text, already_applied=True, has_old_selectors=wanted.has_old_selectors)
            spec = without_inheritance(spec, wanted.unknown_builtins)
        except LocalError as error:
            self._unreadable_spec = wanted
            self._spec_error = str(error)
            self._context.events.emit("spec.unreadable", op_id=wanted.op_id, by=wanted.by, reason=str(error))
            return
        self._activate_spec(state, wanted, spec, text)

    def _activate_spec(self, state: AdminState, record: SpecRecord, spec: FleetSpec, text: str) -> None:
        previous = self.spec_record
        changes = None
        if previous is not None:
            changes = changes_text(self.spec, spec)
        self.spec = spec
        self.spec_record = record
        if previous is not None and previous.op_id in state.unseen:
            other = state.unseen[previous.op_id]
            reason = f"replaced by command {other}, whose author had not seen it; check `qd apply --show`"
            self._context.events.emit("spec.superseded", op_id=previous.op_id, by=previous.by, reason=reason)
        self.spec_backup.save(text, has_old_selectors=record.has_old_selectors)
        self._context.events.emit("spec.applied", op_id=record.op_id, by=record.by, reason=changes)
        self._topics.spec_accepted.publish(spec)

    def _end_trial(self, spec: SpecRecord) -> None:
        """Rolls back to the previous spec, because `spec` wasn't confirmed in time."""
        subject = f"spec {spec.op_id}"
        outcome = "not confirmed in time, so the previous spec is active again"
        record_effect(self._context.journal, "undo", spec.op_id, spec.by, "done", outcome, subject)
        reason = f"{subject}: {outcome}"
        self._context.events.emit("unconfirmed.undone", op_id=spec.op_id, by=spec.by, reason=reason)
        self._admin_changed.set()
        if spec.position.node == self._context.id:
            self._commit_in_background(self.admin.commit_own_state("spec_undone", spec=spec.op_id))

    @property
    def spec_missing(self) -> bool:
        """True if this node can't use the mesh's active spec, because the spec hasn't arrived or needs a newer agent."""
        return (self._chain_spec is not None and self.spec_record is None) or self.data_loss.is_unknown

    def spec_problems(self) -> list[str]:
        """Returns a problem message if this node can't parse the active spec, or has failed to fetch it in time."""
        if self._chain_spec in (None, self.spec_record):
            return []
        if self.spec_record is None:
            result = "runs none of its daemons and checks"
        else:
            result = "uses the previous one"
        if self._chain_spec == self._unreadable_spec:
            return [f"this node can't read the active spec, and {result}: {self._spec_error}"]
        is_late = time.monotonic() - self._spec_wanted_s > SPEC_FETCH_S
        if not is_late:
            return []
        return [f"this node can't fetch the active spec, and {result}; `qd apply` it again"]

    # --- commits

    async def commit(
        self, op: Op, message: bytes, signature: str, by: str, content: bytes | None = None
    ) -> CommitResult:
        """Commits an accepted op to the admin chain, or an `append` op to its user-defined chain.

        Raises Refused, without writing anything, if the roster or the chain's rules forbid the record.
        """
        signer = sshsig.verify(message, signature, NAMESPACE)
        if op.verb == APPEND:
            self.authority.require_roster_role(signer.blob, op.role, wall_ms(), "append")
            return await self.users.append(op, message, signature, by, content)
        # The `base` of a spec is checked before its record is written. No other spec may come in between.
        async with self._apply_lock if op.verb == "apply" else contextlib.nullcontext():
            await self._checks.check(op, content, self.spec_record)
            if is_access_op(op):
                return await self._commit_access(AccessRecord(message, signature), by)
            spec = content if op.verb == "apply" else None  # the value of a secret is stored apart
            committed: CommitResult = await self.admin.commit_op(
                message, signature, by, spec, timeout_s=COMMIT_WAIT_S
            )
            state = await self.admin.catch_up()
            self._publish(state)
        return committed

    async def _commit_access(self, record: AccessRecord, by: str) -> CommitResult:
        """Commits a change of access to the access records, where it takes effect, then to the admin log for auditing."""
        merge = await self.access.own.add([record])
        if merge.refused:
            raise merge.refused[0]
        exchanges = self.access.spread()
        committed = CommitResult(self.store.head_of(ADMIN, self._context.identity.pub), ORIGIN, "local")
        with log_and_ignore(logger, "adding an access record to the audit log", Refused):
            committed = await self.admin.commit_op(
                record.message, record.signature, by, timeout_s=COMMIT_WAIT_S
            )
        if exchanges:
            await asyncio.wait(exchanges, timeout=COMMIT_WAIT_S)
        self._publish(await self.admin.catch_up())
        return committed

    async def result(
        self, op_id: str, verb: str, result: str, reason: str | None, code: str | None, *, last: bool
    ) -> None:
        """Commits an op's result to the admin chain in the background. Does nothing for `append`.

        Pass `last=True` if the process is about to exit, to wait briefly for the commit.
        """
        if verb == APPEND:
            return
        work = self._commit_in_background(self.admin.commit_result(op_id, verb, result, reason, code))
        if last:
            await asyncio.wait([work], timeout=LAST_RESULT_WAIT_S)

    def _commit_in_background(self, commit: Coroutine[Any, Any, object]) -> asyncio.Task[object]:
        """Runs a commit in the background, and publishes `write_refused` if the write fails."""

        def ended(task: asyncio.Task[object]) -> None:
            error = None if task.cancelled() else task.exception()
            if isinstance(error, Refused):
                logger.debug("a background commit was refused: %s", error.code)
                self._topics.write_refused.publish(error)

        task = self._tasks.spawn(commit)
        task.add_done_callback(ended)
        return task

    # --- views

    @property
    def audit(self) -> AuditReader:
        """The reader of the audit log. Imported at first use, because an idle agent doesn't need it."""
        if self._audit is None:
            context = self._context
            self._audit = AuditReader(
                self.admin, self.store, context.journal, own=node_chain(context.id), me=context.id
            )
        return self._audit

    def with_names(self, row: AuditRecord) -> AuditRecord:
        """Returns an audit row with node names in place of node ids."""
        if row["target"] is not None:
            row["target"] = self.name_for_id(row["target"])
        row["node"] = self.name_for_id(row["node"])
        if isinstance(affects := row.get("affects"), str):
            row["affects"] = NODE_ID.sub(lambda found: self.name_for_id(found[0]), affects)
        return row

    def name_for_id(self, text: str) -> str:
        """Returns the node's name if `text` is a node id, and otherwise `text`."""
        # Other nodes wrote the audit records, so a field may have another type.
        if isinstance(text, str) and NODE_ID.fullmatch(text):
            return self._name_of(int(text, 16))
        return text

    def dead_nodes(self) -> dict[int, str]:
        """Returns the names of the nodes that have died recently, by id."""
        now = time.monotonic()
        names = {
            member.id: member.record.name for member in self._swim.members.values() if not member.present
        }
        for node, tombstone in self._swim.tombstones.items():
            if tombstone.evidence is not Evidence.LEFT and now - tombstone.at < DEAD_NODE_TTL_S:
                names[node] = tombstone.name
        return names

    def failures_of_dead(self) -> list[Row]:
        """Returns the recent failures of the dead nodes whose journals are replicated on this node."""
        rows: list[Row] = []
        for node, name in self.dead_nodes().items():
            postmortem = self.replicas.local_postmortem(node)
            if postmortem is None:
                continue
            for failure in postmortem.failures:
                row = {
                    **failure,
                    "age_ms": max(0, wall_ms() - failure["at_ms"]),
                    "node": name,
                    "node_id": id_text(node),
                    "mesh": self._context.mesh,
                    "from_replica": self._context.name,
                }
                until_ms = failure["until_ms"]
                row["until_ms"] = None if until_ms is None else max(0, until_ms - wall_ms())
                rows.append(row)
        return rows

    def problems(self) -> list[str]:
        """Returns one message per problem with the replicated logs, such as damage or a reached size limit."""
        problems = [*self._damage(), *filter(None, [self.admin.size_warning()])]
        problems += self.access.problems()
        others = sorted(self._name_of(node) for node in self._other_genesis)
        if others:
            names = some_names(others, MAX_NAMED)
            path = self._context.home.mesh_genesis_file(self._context.mesh)
            problems.append(
                f"{names}: started with different operators than this node; compare {path} on both"
            )
        return problems

    def _damage(self) -> list[str]:
        """Returns messages about replicated logs that were lost, altered or forked (have conflicting records).

        Omits a fork if the node that wrote the records is gone, or if it is in a journal that this node no longer
        replicates.
        """
        live = self._swim.present
        live_forks = (
            feed for feed in self.store.forked_feeds() if feed.node in live or feed.node == self._context.id
        )
        relevant = (
            feed for feed in live_forks if not feed.is_journal or self.replicas.is_replicated_here(feed.chain)
        )
        forked = [self.store.fork_problem(feed) for feed in relevant]
        problems = dict.fromkeys([*self.store.problems, *forked])
        return [
            *self._losses,
            *(NODE_ID.sub(lambda match: self._name_of(int(match[0], 16)), each) for each in problems),
        ]

    def counters(self) -> dict[str, int]:
        """Returns the counts of refused, unsupported and malformed records."""
        errors = {}
        for code, count in self.store.counters.items():
            if "refused" in code or code == "unsupported_version":
                errors[f"chain.{code}"] = count
        if "malformed" in self.replicas.counters:
            errors["chain.malformed"] = self.replicas.counters["malformed"]
        return errors


def _roster_hash(genesis: str) -> bytes:
    """Returns a hash of the list of founding operators that ignores comments, blank lines and order."""
    lines = sorted({line.strip() for line in genesis.splitlines() if line.strip() and line.strip()[0] != "#"})
    return hashlib.sha256("\n".join(lines).encode()).digest()[:8]
