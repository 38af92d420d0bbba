"""Creates the components that admit new hosts and revoke access. They depend on the admin chain."""

import msgspec

from agent.context.node_context import NodeContext
from agent.mesh.access.key_policy import has_admin
from agent.mesh.access.member_gate import MemberGate
from agent.mesh.access.version_checks import VersionChecks
from agent.mesh.admission.genesis_file import first_operator_lines
from agent.mesh.admission.invitations import Invitations
from agent.mesh.admission.join_bundle import JoinBundles
from agent.mesh.admission.own_admission import own_records
from agent.mesh.federation.fanout import Fanout
from agent.migrations.copied_cleanup import CopiedLineCleanup
from agent.migrations.copied_lines import KnownCopies
from agent.node.access_import import AccessImport
from agent.node.gossip import Gossip
from agent.node.network import Network
from agent.operations.node_chains import NodeChains
from agent.system.runtime.event_log import wall_ms
from discovery.identity import id_text


class Access(msgspec.Struct, frozen=True):
    """The components that control access to a node: invitations, admission of members, and cleanup of copied keys."""

    invitations: Invitations
    gate: MemberGate
    imports: AccessImport
    version_checks: VersionChecks
    copied_lines: CopiedLineCleanup


def make_access(
    context: NodeContext, gossip: Gossip, network: Network, chains: NodeChains, fanout: Fanout
) -> Access:
    keys = network.keys
    access = network.access
    access.keep_copy_in_journal()
    imports = AccessImport(context, access, chains.store, network.federation.inventory)
    imports.run()
    access.apply(own_records(context, access.access))

    gate = MemberGate(access, gossip.pool, network.router, fanout, network.access_sync.ask, imports.recognise)

    def has_signed(fingerprint: str) -> bool:
        return chains.admin.last_position(fingerprint) is not None

    def require_admin(key: bytes) -> None:
        chains.authority.require_roster_role(key, "admin", wall_ms(), "adding a host")

    invitations = Invitations(
        node=id_text(context.id),
        store=network.access_sync,
        addrs=network.advertised.external_addrs,
        bundles=JoinBundles(context, gossip.swim, keys, network.advertised.refresh, has_signed),
        require_admin=require_admin,
        emit=context.events.emit,
    )

    def known_copies() -> KnownCopies:
        host_keys = network.federation.inventory.operator_keys().values()
        return KnownCopies(first_operator_lines(context.home), {*chains.admin.state().cuts, *host_keys})

    authority = chains.authority
    copied_lines = CopiedLineCleanup(
        context.home,
        authority.file,
        authority.own_key,
        known_copies,
        lambda: has_admin(authority.accepted().roster, wall_ms()),
        context.events.emit,
    )
    return Access(invitations, gate, imports, VersionChecks(gossip.swim, keys, fanout), copied_lines)
