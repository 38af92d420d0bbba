"""Methods about the mesh's records: the audit of its ops, and its chains with their holders."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from weakref import WeakKeyDictionary

import msgspec

from agent.chain.admin.audit_rows import AuditEntry
from agent.chain.replication.feed_server import ReplicaRow
from agent.chain.replication.rendezvous import REPLICAS_PER_CHAIN
from agent.chain.verify import NODE_CHAIN
from agent.context.node_context import NodeContext
from agent.core.api.audit import (
    AUDIT,
    OWN_CHAINS,
    OWN_REFUSALS,
    AuditRecord,
    AuditRequest,
    AuditResponse,
    OwnChainsResponse,
    OwnRefusalsRequest,
    OwnRefusalsResponse,
    StoredChainRow,
)
from agent.core.lists.chains import CHAINS, ListedChain
from agent.core.lists.decode_row import decode_row
from agent.core.lists.jobs import ListedJob
from agent.core.lists.list_spec import Row
from agent.core.lists.listing import Listing, Query
from agent.core.rights import OPERATE, require_role
from agent.core.unanswered import Unanswered
from agent.mesh.federation.fanout import Fanout, checked_rows
from agent.mesh.network.call_params import checked_count
from agent.programs.copies.data_service import DataService
from agent.programs.copies.user_chains import is_user_chain
from agent.programs.node_chains import NodeChains
from agent.rpc.lists import ONLY_COPIES
from discovery.links import Handler, Link
from discovery.rpc import Empty

AUDIT_MAX = 10_000_000
REFUSALS_MAX = 2000


def kept_chains(rows: Sequence[ReplicaRow]) -> list[StoredChainRow]:
    """Returns the chains that this node keeps, from the rows of its replicas."""
    return [
        (row["chain"], row["bytes"], row["records"], row["missing"])
        for row in rows
        if row["kept"] and row["records"]
    ]


def mesh_rows(
    kept_by_node: Mapping[int, Sequence[StoredChainRow]],
    mesh: str,
    name_of: Callable[[int], str],
    hosts: Set[int],
) -> list[Row]:
    """Returns the rows for the chains of the mesh itself. Only `hosts` keep those of other nodes. For users'
    chains see `with_size`."""
    live = set(kept_by_node)
    found: dict[str, dict[int, StoredChainRow]] = {}
    for holder, chains in kept_by_node.items():
        for chain in chains:
            found.setdefault(chain[0], {})[holder] = chain
    shown = []
    for name, holders in sorted(found.items()):
        if is_user_chain(name):
            continue
        writer = int(name.removeprefix(NODE_CHAIN), 16) if name.startswith(NODE_CHAIN) else None
        desired = len(live)
        if writer is not None:
            desired = min(REPLICAS_PER_CHAIN, len((live & hosts) - {writer})) + (writer in live)
        shown.append(
            _row(
                name if writer is None else f"{NODE_CHAIN}{name_of(writer)}",
                mesh,
                len(holders),
                desired,
                leader=None if writer is None or writer not in live else name_of(writer),
                holders=sorted(name_of(holder) for holder in holders),
                size=max((size for _, size, _, _ in holders.values() if size is not None), default=None),
                records=max(records for _, _, records, _ in holders.values()),
                missing=sum(missing for _, _, _, missing in holders.values()),
            )
        )
    return shown


def unheld_rows(unheld: Mapping[str, tuple[int, str]], mesh: str) -> list[Row]:
    """Returns the rows for chains of the spec that have no holder. `unheld`: their replica counts and the reasons."""
    return [_row(name, mesh, 0, count, held_back=why) for name, (count, why) in unheld.items()]


def with_size(row: Row, kept_by_node: Mapping[int, Sequence[StoredChainRow]]) -> Row:
    """Returns a row from `agent.programs.copies`, with the sizes that the holders reported if the row is a chain."""
    listed = decode_row(ListedChain, row)
    if listed.kind != "chain":
        return row
    found = [chain for chains in kept_by_node.values() for chain in chains if chain[0] == listed.name]
    size = max((size for _, size, _, _ in found if size is not None), default=0)
    records = max((records for _, _, records, _ in found), default=0)
    return {**row, "size": size, "records": records, "missing": sum(chain[3] for chain in found)}


def _row(name: str, mesh: str, held: int, desired: int, **more: object) -> Row:
    row: Row = {"name": name, "kind": "chain", "mesh": mesh, "held": held, "desired": desired, "leader": None}
    row |= {"holders": [], "size": None, "hash": None, "stabilising_ms": 0, "pulls": []}
    return row | {"records": 0, "missing": 0} | more


class AuditMethods:
    """Methods `audit` and `chains`, and those by which each node contributes to them."""

    def __init__(
        self,
        context: NodeContext,
        fanout: Fanout,
        *,
        chains: NodeChains,
        data: DataService,
        name_of: Callable[[int], str],
        jobs: Callable[[], Iterable[Row]],
    ) -> None:
        self._context = context
        self._fanout = fanout
        self._chains = chains
        self._data = data
        self._name_of = name_of
        self._jobs = jobs
        self._open_audits = WeakKeyDictionary[Link, tuple[list[AuditEntry | AuditRecord], bool, Unanswered]]()
        """Audits that a caller reads page by page, True for those with the signed bytes, and the nodes they lack."""

    def methods(self) -> dict[str, Handler]:
        return {
            **AUDIT.serve(self.audit),
            **OWN_REFUSALS.serve(self.own_refusals),
            **OWN_CHAINS.serve(self.own_chains),
        }

    async def audit(self, link: Link, request: AuditRequest) -> AuditResponse:
        """Returns rows of the audit from `offset` on, and the nodes whose own rows may be missing. With
        `bytes` also the signed bytes."""
        offset = checked_count("offset", request.get("offset", 0), AUDIT_MAX)
        audit = self._chains.audit
        open_audit = self._open_audits.get(link)
        if offset == 0 or open_audit is None:
            with_bytes = request.get("bytes", False)
            if with_bytes:
                require_role(link.login, OPERATE, "an export")
            own_rows = await audit.entries()
            remote_rows, missing = await self._remote_refusals(own_rows, with_bytes)
            open_audit = (sorted([*own_rows, *remote_rows], key=_by_time), with_bytes, missing)
            self._open_audits[link] = open_audit
        rows, with_bytes, missing = open_audit
        response = await audit.page(rows, offset, self._chains.with_names, with_bytes=with_bytes)
        if response["next"] is None:
            self._open_audits.pop(link, None)
        self._add_job_ends(
            [row for row in response["rows"] if row["op"] == "job" and row["result"] == "accepted"]
        )
        away = self._fanout.away_notes(ONLY_COPIES, None)
        return {**response, **missing.fields(), "notes": msgspec.to_builtins(away)}

    def _add_job_ends(self, rows: list[AuditRecord]) -> None:
        """Gives the rows that started a job the state of that job, once it has stopped."""
        if not rows:
            return
        listed = (decode_row(ListedJob, job) for job in self._jobs())
        ended = {job.id: job for job in listed if job.state in ("done", "failed", "cancelled")}
        for row in rows:
            job = ended.get(row["op_id"] or "")
            if job is not None:
                row["result"] = job.state
                row["reason"] = job.reason

    async def _remote_refusals(
        self, known: list[AuditEntry], with_bytes: bool
    ) -> tuple[list[AuditRecord], Unanswered]:
        """Returns ops that other live nodes of the mesh refused or accepted, and of which this node has no copy."""
        known_ops = {(self._name_of(entry.node), entry.at_ms, entry.op_id) for entry in known}
        responses = await self._fanout.ask(
            self._fanout.live_members(), OWN_REFUSALS, OwnRefusalsRequest(bytes=with_bytes)
        )
        return [
            {**row, "node": member.record.name}
            for member, response in responses.given
            for row in checked_rows(response["rows"])
            if _is_audit_row(row)
            and (member.record.name, row["at_ms"], str(row["op_id"] or "")) not in known_ops
        ], responses.missing

    async def own_refusals(self, link: Link, request: OwnRefusalsRequest) -> OwnRefusalsResponse:
        """Returns the newest refusals of this node, as many as fit into a frame."""
        chains = self._chains
        with_bytes = request.get("bytes", False)
        rows = await chains.audit.local_rows(REFUSALS_MAX, chains.with_names, with_bytes=with_bytes)
        return {"rows": rows}

    async def chains(self, query: Query) -> Listing[ListedChain]:
        """Returns every artifact and chain of this mesh with its holders, as each live node reports them."""
        mesh = self._context.mesh
        members = self._fanout.live_members()
        responses = await self._fanout.ask(members, OWN_CHAINS, Empty())
        kept = {self._context.id: kept_chains(self._chains.replicas.rows())}
        for member, response in responses.given:
            try:
                kept[member.id] = msgspec.convert(response["rows"], list[StoredChainRow])
            except msgspec.ValidationError:
                responses.missing.silent.add(member.record.name)
        artifacts = await self._data.requests.chains()
        rows = [with_size(row, kept) for row in artifacts]
        listed = (decode_row(ListedChain, row) for row in rows)
        known_chains = {row.name for row in listed if row.kind == "chain"}
        unheld = {
            name: each
            for name, each in self._chains.users.chains_without_holders().items()
            if name not in known_chains
        }
        rows += unheld_rows(unheld, mesh)
        rows += mesh_rows(kept, mesh, self._name_of, kept.keys() - self._chains.replicas.non_hosts())
        return Listing([CHAINS.complete(row) for row in rows], responses.missing)

    async def own_chains(self, link: Link, request: Empty) -> OwnChainsResponse:
        return {"rows": kept_chains(self._chains.replicas.rows())}


def _by_time(row: AuditEntry | AuditRecord) -> tuple[int, str]:
    return row[:2] if isinstance(row, AuditEntry) else (row["at_ms"], str(row["op_id"] or ""))


def _is_audit_row(row: AuditRecord) -> bool:
    return isinstance(row.get("at_ms"), int) and {"op_id", "op", "target"} <= row.keys()
