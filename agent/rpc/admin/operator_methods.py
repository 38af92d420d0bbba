"""Serves the list `operators`: the mesh's operators and, on request, the keys that only some hosts accept."""

from dataclasses import dataclass

from agent.chain.admin.audit_rows import operator_rows
from agent.mesh.inventory.inventory import Inventory
from agent.migrations.copied_cleanup import CopiedLineCleanup
from agent.operations.node_chains import NodeChains
from agent.protocol.api.lists import ListExtras
from agent.protocol.lists.decode_row import decode_row
from agent.protocol.lists.listing import Listing, Query, Report
from agent.protocol.lists.operators import ADDED, COPIED, MESH, OPERATORS, OWN, ListedOperator
from agent.protocol.ops.operator_lines import Line, portable_line
from agent.rpc.lists import Lists


@dataclass
class OperatorMethods:
    """Lists the keys that this node's `Authority` accepts, and gathers that list from the other nodes."""

    chains: NodeChains
    cleanup: CopiedLineCleanup
    inventory: Inventory
    lists: Lists

    async def own_operators(self, query: Query) -> Report[ListedOperator]:
        """Returns every key that this host accepts, including the mesh's operators from its copy of the admin chain."""
        authority = self.chains.authority
        accepted = authority.accepted()
        own_key = authority.own_key()
        remaining = self.cleanup.remaining()
        copied = {line.number for line in (*remaining.copied, *remaining.undecided)}
        rows = [_row(line, MESH, line.raw) for line in accepted.roster]
        for line in accepted.local:
            if line.number in copied:
                source = COPIED
            elif line.key.fingerprint == own_key:
                source = OWN
            else:
                source = ADDED
            # The portable form has the expiry in UTC, which the operator's machine reads correctly.
            rows.append(_row(line, source, portable_line(line.raw)))
        obstacle = self.cleanup.obstacle
        notes = [f"copied keys are still in effect, because {obstacle}"] if obstacle else []
        return Report(rows, notes, {"own_key": own_key})

    async def operators(self, query: Query) -> Listing:
        """Returns the mesh's operators and revoked keys. With `query.all`, adds the keys that only some hosts accept."""
        admin = self.chains.admin
        state = admin.state()
        last_positions = {key: admin.last_position(key) for key in state.roster}
        mesh_keys = Listing(operator_rows(state, last_positions))
        if not query.all:
            return mesh_keys
        reports = await self.lists.ask(OPERATORS, query)
        # A lock-out lists the nodes next, and would let a host stay that is missing from that list.
        await self.inventory.wait_until_complete()
        mesh_lines = {decode_row(ListedOperator, row).line for row in mesh_keys.rows}
        # A host lists an operator that this node doesn't know if its admin chain or its genesis differs.
        host_rows = []
        for row in reports.rows:
            key = decode_row(ListedOperator, row)
            if key.source != MESH or key.line not in mesh_lines:
                host_rows.append(row)

        own_keys = self.inventory.operator_keys()
        for node, response in reports.responses:
            own_keys[node["node_id"]] = str(response.get("own_key") or "")
        rows = [*mesh_keys.rows, *host_rows]
        state = admin.state()  # It may have changed while the hosts were asked.
        forgotten_ids = [node for node, desired in state.nodes.items() if desired.ended is not None]
        forgotten_ids += state.removed
        forgotten = {node: self.inventory.last_name(int(node, 16)) or node for node in forgotten_ids}
        more = ListExtras(own_keys=own_keys, forgotten=forgotten, stolen=sorted(state.removed))
        more["first_keys"] = self.inventory.first_operator_keys()
        return Listing(rows, reports.missing, reports.notes, more=more)


def _row(line: Line, source: str, text: str) -> ListedOperator:
    return ListedOperator(
        fingerprint=line.key.fingerprint, role=line.role, comment=line.comment, line=text, source=source
    )
