"""Connects the data service, which replicates artifacts, to the node's membership and authorization rules."""

import time

from agent.context.node_context import NodeContext
from agent.mesh.access.authority import Authority
from agent.mesh.access.processor import OpProcessor
from agent.mesh.network.routed_stream import RECOVERY_TIMEOUT_S
from agent.mesh.network.router import Router
from agent.operations.node_chains import NodeChains
from agent.programs.engine import Engine
from agent.programs.reconciler.peer_state import uncounted_in_ms
from agent.protocol.api.nodes import HELLO
from agent.protocol.ops.message import NAMESPACE, VERBS, role_suffices
from agent.storage.blobs import ArtifactEntry
from agent.storage.data_context import DataContext
from agent.storage.data_service import DataService
from agent.storage.holder_score import HolderCandidate
from agent.storage.holdings import Holdings, OwnHoldings
from agent.storage.member_fitness import PlacementCandidates, placement_candidate
from agent.storage.put_auth import PutAuthorizer
from agent.storage.put_op import AuthorizedPut, Put
from agent.system.runtime.event_log import wall_ms
from discovery import sshsig
from discovery.errors import Refused, Unreachable
from discovery.identity import id_text
from discovery.lifecycle import Evidence
from discovery.links import Link
from discovery.member import Member
from discovery.rpc import Empty
from discovery.sshsig import SignerKey
from discovery.swim import Swim


def make_data_service(
    context: NodeContext,
    *,
    swim: Swim,
    engine: Engine,
    chains: NodeChains,
    router: Router,
    ops: OpProcessor,
) -> DataService:
    """Creates the node's `DataService` without starting it, because the engine must run first."""

    def live_member(node: int) -> Member:
        member = swim.members.get(node)
        if member is None or not member.present:
            raise Unreachable(f"{id_text(node)}: not a live member")
        return member

    async def link_to(node: int) -> Link:
        link, _ = await router.link_to(live_member(node))
        return link

    async def probe(node: int) -> None:
        await router.call(live_member(node), HELLO, Empty(), RECOVERY_TIMEOUT_S)

    def to_candidate(member: Member) -> HolderCandidate:
        is_self = member is swim.local
        state = engine.loop.state
        return placement_candidate(
            member,
            not is_self and member.id in state.avoid,
            draining=is_self and state.draining,
            disk_budget=context.settings.disk_budget,
        )

    data = DataContext(
        node_id=context.id,
        mesh=context.mesh,
        own_holdings=OwnHoldings(swim.local.record.incarnation),
        holdings=Holdings(context.id),
        members=lambda: PlacementCandidates(swim.local, swim.members, to_candidate),
        link_to=link_to,
        probe=probe,
        send_event=engine.publish_nowait,
        is_draining=lambda: engine.loop.state.draining,
        stabilising_ms=lambda name: engine.runtime.executor.stabilising_ms(name),
        uncounted_in_ms=lambda node: uncounted_in_ms(engine.loop.state, node),
        emit=context.events.emit,
    )
    puts = NodePutPolicy(context, engine, chains.authority, ops)
    folder = context.folder.path / "artifacts"
    service = DataService(folder, data, puts, RecordFlags(swim), chains=chains.users)
    chains.data_loss.lost_files = service.lost_files
    return service


class RecordFlags:
    """Reads and sets the gossiped flag `holds`, which shows whether a node stores any replicated data.

    Implements the interface `HoldingsFlags`.
    """

    def __init__(self, swim: Swim) -> None:
        self._swim = swim
        self.changed: set[int] | None = swim.watch_changes()

    def departed(self) -> list[int]:
        return [
            node for node, tombstone in self._swim.tombstones.items() if tombstone.evidence is Evidence.LEFT
        ]

    def get(self, node: int) -> bool | None:
        member = self._swim.members.get(node)
        return None if member is None else member.record.holds

    def set_own(self, holds_anything: bool) -> None:
        if self._swim.local.present:
            self._swim.update_self(time.monotonic(), holds=holds_anything)


class NodePutPolicy:
    """Implements `PutPolicy`: authorizes artifact uploads (`qd put`) against the operator keys, and records them."""

    def __init__(
        self, context: NodeContext, engine: Engine, authority: Authority, processor: OpProcessor
    ) -> None:
        self._context = context
        self._authority = authority
        self._processor = processor
        self._authorize = PutAuthorizer(
            mesh=context.mesh,
            target=id_text(context.id),
            authority=authority,
            take_nonce=processor.spend_nonce,
            wall_ms=wall_ms,
            state=lambda: engine.loop.life.state,
            max_role=context.settings.max_role,
        )

    def authorize(self, message: bytes, signature: str, peer_addr: str | None) -> AuthorizedPut:
        """Verifies a signed upload request and returns it decoded. Raises Refused, and records that, if it isn't allowed."""
        try:
            authorized = self._authorize(message, signature, peer_addr)
            # Replicas go to other hosts, so the signer must be an operator of the whole mesh.
            if authorized.put.args.replicas > 1:
                signer = sshsig.verify(message, signature, NAMESPACE)
                self._authority.require_roster_role(
                    signer.blob, VERBS["put"].role, wall_ms(), f"put {authorized.put.args.name}"
                )
            return authorized
        except Refused as error:
            self._processor.record_refused_op(error, message, signature, "put")
            raise

    def check_signer(self, signer: SignerKey, put: Put) -> None:
        operator = self._authority.authorize_replicated(signer.blob, put.message.issued_at_ms)
        if not role_suffices(operator.role, VERBS["put"].role):
            raise Refused("role", f"{operator.comment} may not put: has role {operator.role}")

    def record(self, entry: ArtifactEntry, authorized: AuthorizedPut) -> None:
        """Writes an accepted upload and its signed message to the journal, and emits `artifact.put`."""
        op_fields = {"op_id": entry.op_id, "op": "put", "target": entry.name, "operator": authorized.by}
        signed_fields = {
            "hash": entry.hash,
            "size": entry.size,
            "message": entry.message,
            "signature": entry.signature,
        }
        at_ms = wall_ms()
        self._context.journal.append("control.op", op_fields | signed_fields, at_ms=at_ms)
        self._context.journal.append(
            "control.result", op_fields | {"result": "done", "reason": None}, at_ms=at_ms
        )
        self._context.events.emit(
            "artifact.put", op_id=entry.op_id, by=authorized.by, artifact=entry.name, size=entry.size
        )
