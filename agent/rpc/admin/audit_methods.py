"""Serves the audit log of signed operations, and the list of replicated chains with the nodes that store them."""

import logging
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence, Set
from dataclasses import dataclass
from weakref import WeakKeyDictionary

import msgspec

from agent.chain.admin.audit_rows import AuditEntry
from agent.chain.replication.feed_server import ReplicaRow
from agent.chain.replication.rendezvous import REPLICAS_PER_CHAIN
from agent.chain.verify import NODE_CHAIN
from agent.context.node_context import NodeContext
from agent.mesh.federation.fanout import Fanout, checked_rows
from agent.mesh.network.call_params import checked_count
from agent.operations.node_chains import NodeChains
from agent.protocol.api.audit import (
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
from agent.protocol.lists.chains import CHAINS, ListedChain
from agent.protocol.lists.decode_row import decode_row
from agent.protocol.lists.jobs import ListedJob
from agent.protocol.lists.list_spec import Row
from agent.protocol.lists.listing import Listing, Query
from agent.protocol.rights import OPERATE
from agent.protocol.tickets import requester
from agent.protocol.unanswered import Unanswered
from agent.rpc.lists import ONLY_COPIES
from agent.storage.data_service import DataService
from agent.storage.user_chains import is_user_chain
from discovery.links import Link
from discovery.rpc import Empty

logger = logging.getLogger(__name__)

AUDIT_MAX = 10_000_000
REFUSALS_MAX = 2000


def stored_chains(rows: Sequence[ReplicaRow]) -> list[StoredChainRow]:
    """Returns (name, bytes, records, missing records) for each non-empty replicated log that this node stores."""
    return [
        (row["chain"], row["bytes"], row["records"], row["missing"])
        for row in rows
        if row["kept"] and row["records"]
    ]


def mesh_rows(
    stored_by_node: Mapping[int, Sequence[StoredChainRow]],
    mesh: str,
    name_of: Callable[[int], str],
    hosts: Set[int],
) -> list[Row]:
    """Returns the rows of `qd chains` for the built-in chains, such as the admin chain and the nodes' journals.

    `hosts` are the nodes that may store other nodes' journals. `with_size` handles user-defined chains.
    """
    live = set(stored_by_node)
    copies_by_chain: dict[str, dict[int, StoredChainRow]] = {}
    for holder, chains in stored_by_node.items():
        for chain in chains:
            copies_by_chain.setdefault(chain[0], {})[holder] = chain

    rows = []
    for name, copies in sorted(copies_by_chain.items()):
        if is_user_chain(name):
            continue
        label = name
        leader = None
        desired = len(live)
        if name.startswith(NODE_CHAIN):
            # A node's journal is stored on a few other hosts, and on the node itself while it is alive.
            writer = int(name.removeprefix(NODE_CHAIN), 16)
            label = f"{NODE_CHAIN}{name_of(writer)}"
            desired = min(REPLICAS_PER_CHAIN, len((live & hosts) - {writer}))
            if writer in live:
                leader = name_of(writer)
                desired += 1
        holders = sorted(name_of(holder) for holder in copies)
        sizes = _size_fields(copies.values(), default_size=None)
        rows.append(_row(label, mesh, len(copies), desired, leader=leader, holders=holders, **sizes))
    return rows


def unheld_rows(unheld: Mapping[str, tuple[int, str]], mesh: str) -> list[Row]:
    """Returns rows for the spec's replicated logs that no node stores. `unheld` maps names to (replica count, reason)."""
    return [_row(name, mesh, 0, count, held_back=reason) for name, (count, reason) in unheld.items()]


def with_size(row: Row, stored_by_node: Mapping[int, Sequence[StoredChainRow]]) -> Row:
    """Returns a row of `qd chains` with the size and record counts that the nodes reported for their copies.

    A row that isn't about a replicated log, such as an artifact's, is returned unchanged.
    """
    listed = decode_row(ListedChain, row)
    if listed.kind != "chain":
        return row
    copies = [chain for chains in stored_by_node.values() for chain in chains if chain[0] == listed.name]
    return {**row, **_size_fields(copies, default_size=0)}


def _size_fields(copies: Collection[StoredChainRow], default_size: int | None) -> Row:
    """Returns the largest size and record count among a chain's copies, and their total of missing records."""
    return {
        "size": max((size for _, size, _, _ in copies if size is not None), default=default_size),
        "records": max((records for _, _, records, _ in copies), default=0),
        "missing": sum(missing for _, _, _, missing in copies),
    }


def _row(name: str, mesh: str, held: int, desired: int, **fields: object) -> Row:
    row: Row = {"name": name, "kind": "chain", "mesh": mesh, "held": held, "desired": desired, "leader": None}
    row |= {"holders": [], "size": None, "hash": None, "stabilising_ms": 0, "pulls": []}
    return row | {"records": 0, "missing": 0} | fields


@dataclass
class AuditMethods:
    """Serves `qd audit` and `qd chains`, including the RPC methods through which each node adds its own data."""

    context: NodeContext
    fanout: Fanout
    node_chains: NodeChains
    data: DataService
    name_of: Callable[[int], str]
    jobs: Callable[[], Iterable[Row]]

    def __post_init__(self) -> None:
        self._open_audits = WeakKeyDictionary[Link, tuple[list[AuditEntry | AuditRecord], bool, Unanswered]]()
        """The audit that each link is paging through, as (rows, include signed bytes, nodes that didn't respond)."""

    async def audit(self, link: Link, request: AuditRequest) -> AuditResponse:
        """Returns one page of the audit log from `offset`, and the nodes whose entries may be missing.

        With `bytes`, the rows include the signed messages, which requires the role `operate`.
        """
        offset = checked_count("offset", request.get("offset", 0), AUDIT_MAX)
        audit = self.node_chains.audit
        open_audit = self._open_audits.get(link)
        if offset == 0 or open_audit is None:
            with_bytes = request.get("bytes", False)
            if with_bytes:
                requester.get().require_for_others(OPERATE)
            own_rows = await audit.entries()
            remote_rows, missing = await self._remote_audit_rows(own_rows, with_bytes)
            open_audit = (sorted([*own_rows, *remote_rows], key=_by_time), with_bytes, missing)
            self._open_audits[link] = open_audit
        rows, with_bytes, missing = open_audit
        response = await audit.page(rows, offset, self.node_chains.with_names, with_bytes=with_bytes)
        if response["next"] is None:
            self._open_audits.pop(link, None)
        self._add_job_results(response["rows"])
        away = self.fanout.away_notes(ONLY_COPIES, None)
        return {**response, **missing.fields(), "notes": msgspec.to_builtins(away)}

    def _add_job_results(self, rows: list[AuditRecord]) -> None:
        """Replaces the result "accepted" with the job's final state, in the audit rows of jobs that have finished."""
        accepted = [row for row in rows if row["op"] == "job" and row["result"] == "accepted"]
        if not accepted:
            return
        listed = (decode_row(ListedJob, job) for job in self.jobs())
        ended = {job.id: job for job in listed if job.state in ("done", "failed", "cancelled")}
        for row in accepted:
            job = ended.get(row["op_id"] or "")
            if job is not None:
                row["result"] = job.state
                row["reason"] = job.reason

    async def _remote_audit_rows(
        self, known: list[AuditEntry], with_bytes: bool
    ) -> tuple[list[AuditRecord], Unanswered]:
        """Fetches the audit rows of other live nodes that aren't in `known`.

        Returns them and the nodes that didn't respond.
        """
        known_ops = {(self.name_of(entry.node), entry.at_ms, entry.op_id) for entry in known}
        responses = await self.fanout.call_all(
            self.fanout.live_members(), OWN_REFUSALS, OwnRefusalsRequest(bytes=with_bytes)
        )
        rows: list[AuditRecord] = []
        for member, response in responses.received:
            name = member.record.name
            for row in checked_rows(response["rows"]):
                is_valid = isinstance(row.get("at_ms"), int) and {"op_id", "op", "target"} <= row.keys()
                if is_valid and (name, row["at_ms"], str(row["op_id"] or "")) not in known_ops:
                    rows.append({**row, "node": name})
        return rows, responses.missing

    async def own_refusals(self, link: Link, request: OwnRefusalsRequest) -> OwnRefusalsResponse:
        """Returns the audit rows of the latest requests that this node refused, as many as fit into one message."""
        chains = self.node_chains
        with_bytes = request.get("bytes", False)
        rows = await chains.audit.local_rows(REFUSALS_MAX, chains.with_names, with_bytes=with_bytes)
        return {"rows": rows}

    async def chains(self, query: Query) -> Listing:
        """Returns every artifact and replicated log of this mesh, with the live nodes that report storing it."""
        mesh = self.context.mesh
        members = self.fanout.live_members()
        responses = await self.fanout.call_all(members, OWN_CHAINS, Empty())
        stored_by_node = {self.context.id: stored_chains(self.node_chains.replicas.rows())}
        for member, response in responses.received:
            try:
                stored_by_node[member.id] = msgspec.convert(response["rows"], list[StoredChainRow])
            except msgspec.ValidationError:
                logger.debug("ignoring the invalid chain list of %s", member.record.name)
                responses.missing.silent.add(member.record.name)

        artifacts = await self.data.requests.chains()
        rows = [with_size(row, stored_by_node) for row in artifacts]
        listed = (decode_row(ListedChain, row) for row in rows)
        known_chains = {row.name for row in listed if row.kind == "chain"}
        unheld = {
            name: count_and_reason
            for name, count_and_reason in self.node_chains.users.chains_without_holders().items()
            if name not in known_chains
        }
        rows += unheld_rows(unheld, mesh)
        hosts = stored_by_node.keys() - self.node_chains.replicas.non_hosts()
        rows += mesh_rows(stored_by_node, mesh, self.name_of, hosts)
        return Listing([CHAINS.complete(row) for row in rows], responses.missing)

    async def own_chains(self, link: Link, request: Empty) -> OwnChainsResponse:
        return {"rows": stored_chains(self.node_chains.replicas.rows())}


def _by_time(row: AuditEntry | AuditRecord) -> tuple[int, str]:
    return row[:2] if isinstance(row, AuditEntry) else (row["at_ms"], str(row["op_id"] or ""))
