"""Gets a starting node admitted, if its configuration folder has the means: an invitation, or a mesh admin's key."""

import logging

from agent.chain.admin.access_record import AccessRecord, signed_record
from agent.chain.admin.access_set import AccessSet
from agent.context.node_context import NodeContext
from agent.mesh.admission.access_file import AccessFile
from agent.protocol.settings.config import Settings
from agent.system.files.small_files import locked_folder
from agent.system.home import Home, read_identity, write_private
from agent.system.home.own_keys import key_fingerprint, public_file
from agent.system.runtime.event_log import wall_ms
from discovery.error_log import log_and_ignore
from discovery.errors import LocalError, Refused
from discovery.identity import id_text
lazy from agent.mesh.admission.rekey import replace_node_key

logger = logging.getLogger(__name__)


def adopt_joined_key(settings: Settings, home: Home) -> None:
    """Installs the key that `qd join` or `qd deploy` has prepared as the starting node's key, if the node needs one."""
    mesh = settings.mesh
    joined_file = home.joined_key_file(mesh)
    if settings.restriction == "console" or not joined_file.exists():
        return
    node = settings.name or settings.kind
    key_file = home.node_dir(mesh, node) / "identity_ed25519"
    with (
        log_and_ignore(logger, "adopting the joined key", OSError, LocalError, Refused),
        locked_folder(home.mesh_dir(mesh)),
    ):
        joined = read_identity(joined_file, "joined node key")
        members = AccessFile(home, mesh).read().state.members
        admitted = members.get(id_text(joined.id))
        if admitted is not None and admitted.name != settings.name:
            return
        if not key_file.exists():
            write_private(public_file(key_file), f"{joined.pub_openssh(f'node of {mesh}')}\n".encode())
            write_private(key_file, joined.to_openssh())
        elif (own := read_identity(key_file, "node key")).pub != joined.pub:
            # A node always inherits itself, also if a lock-out has left it out.
            membership = members.get(id_text(own.id))
            if membership is not None and membership.op_id is not None and admitted is None:
                return

            replace_node_key(home, mesh, node, joined)
        joined_file.unlink()
        public_file(joined_file).unlink(missing_ok=True)


def own_records(context: NodeContext, access: AccessSet) -> list[AccessRecord]:
    """Returns a newly signed record that admits this node to the mesh; empty if none is needed or it can't sign one."""
    node = id_text(context.id)
    own = access.state.members.get(node)
    is_signed = own is not None and own.op_id is not None and own.name == context.name
    if is_signed or node in access.state.removed:
        return []
    identity = context.identity
    if any(invitation.joined == identity.pub for invitation in access.state.invitations.values()):
        return [signed_record(identity, "claim_name", context.mesh, {"name": context.name}, wall_ms())]
    return _folder_admission(context, access)


def _folder_admission(context: NodeContext, access: AccessSet) -> list[AccessRecord]:
    """Returns a record that admits this node, signed with this machine's operator key; empty if that is no admin's."""
    key_file = context.home.operator_key_file
    if access.is_admin(key_fingerprint(key_file) or "", wall_ms()):
        with log_and_ignore(logger, "reading the operator key", LocalError):
            key = read_identity(key_file, "operator key")
            has_secrets = context.settings.kind != "console"
            nodes = [{"pub": context.identity.pub, "name": context.name, "secrets": has_secrets}]
            return [signed_record(key, "admit", context.mesh, {"nodes": nodes}, wall_ms())]
    return []
