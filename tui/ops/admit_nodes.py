"""Signs admissions, and reads from them which nodes may hold all secrets."""

import asyncio
import logging
import time
from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from itertools import batched

import msgspec

from agent.chain.admin.access_set import AccessSet
from agent.chain.admin.membership import Membership
from agent.mesh.admission.access_file import AccessFile
from agent.protocol.api.access import MEMBERS, UnsignedNode
from agent.protocol.ops.access_args import ADMITTED_MAX, Admit, Admitted, LockOutArgs, Remove
from agent.system.home.own_keys import key_fingerprint
from agent.system.runtime.event_log import wall_ms
from discovery.error_log import log_and_ignore
from discovery.errors import LocalError, QuarterdeckError, Refused, Unreachable
from discovery.identity import id_text, node_id
from discovery.rpc import Empty
from discovery.versions import is_too_old
from discovery.wording import some_names
from tui.client import attach
from tui.client.all_nodes import list_all_nodes
from tui.client.client import Client
from tui.client.dial.access_sync import AccessSync
from tui.client.dial.verified_client import access_sync_of
from tui.keys.known_hosts import KnownHost, KnownHosts
from tui.ops.access_change import POLL_EVERY_S, require_done, send_access_op
from tui.ops.one_version import require_upgraded
from tui.ops.scope import Scope, print_notice, require_mesh

logger = logging.getLogger(__name__)

WITNESSES_MAX = 8
"""Maximum number of other hosts that are asked about the inherited members."""


def id_of(pub: bytes) -> str:
    return id_text(node_id(pub))


async def verified_access(client: Client) -> AccessSet:
    """Returns the mesh's current signed access records. Raises Refused `unverified`."""
    access = await client.verify_agent(print_notice)
    if access is None:
        raise Refused("unverified", "changes of membership don't work over ssh; run this on your own machine")
    return access


def admit_fields(nodes: Sequence[Admitted]) -> list[dict[str, object]]:
    """Returns the arguments of `admit` ops for the nodes, split to fit the size limit of an op."""
    return [msgspec.to_builtins(Admit(batch)) for batch in batched(nodes, ADMITTED_MAX)]


async def admit_nodes(scope: Scope, client: Client, nodes: Sequence[Admitted]) -> None:
    for fields in admit_fields(nodes):
        result = await send_access_op(client, await scope.signer(), "admit", fields, scope.timeout_s)
        require_done(result, "admit")


def right_of_name(access: AccessSet, name: str) -> bool | None:
    """Returns whether the node that was last admitted as `name` may hold all secrets, even if it has been removed since.

    Returns None if no admin has decided that.
    """
    members = _all_admitted(access).values()
    decided = [member for member in members if member.name == name and not member.is_right_inherited]
    return max(decided, key=lambda member: member.op_id or "").secrets if decided else None


def never_with_secrets(access: AccessSet) -> dict[str, Membership]:
    """Returns the present and former members that never held all secrets, nor did any node of the same name, by id."""
    keys = {each.joined for each in access.state.invitations.values() if each.args.secrets}
    for entry in access.entries:
        if isinstance(entry.op.args, Admit):
            keys.update(
                node.pub for node in entry.op.args.nodes if node.secrets is not False or node.had_secrets
            )
    members = _all_admitted(access)
    names = {member.name for member in members.values() if member.pub in keys}
    return {node: member for node, member in members.items() if member.name not in names}


def _all_admitted(access: AccessSet) -> dict[str, Membership]:
    """Returns the latest admission of each node by id, even if the node has been removed since."""
    without_removals = [each for each in access.entries if not isinstance(each.op.args, Remove | LockOutArgs)]
    return AccessSet(access.mesh, access.genesis, without_removals).state.members


def _unsigned_meshes(scope: Scope) -> list[str]:
    """Returns the selected meshes in which the local operator key is an admin, and a known host has no signed admission."""
    home = scope.home
    if attach.ssh_session_client is not None:
        return []
    meshes = []
    for mesh in home.meshes():
        if scope.mesh not in (None, mesh):
            continue
        with log_and_ignore(logger, "reading the access set", LocalError):
            access = AccessFile(home, mesh).read()
            members = access.state.members
            has_unsigned_host = any(host.id not in members for host in KnownHosts(home).of(mesh))
            is_admin = access.is_admin(key_fingerprint(home.operator_key_file) or "", wall_ms())
            if is_admin and (has_unsigned_host or (scope.via and not members)):
                meshes.append(mesh)
    return meshes


async def admit_after_upgrade(scope: Scope, wait_s: float = 0.0) -> None:
    """Signs admissions for the nodes that joined before a mesh was upgraded, if the local operator key is an admin.

    A new node on this machine would reject those members otherwise. Waits up to `wait_s` for restarting agents.
    """
    deadline = time.monotonic() + wait_s
    for mesh in _unsigned_meshes(scope):
        mesh_scope = replace(scope.with_key(scope.home.operator_key_file), mesh=mesh)
        with log_and_ignore(logger, "signing for the inherited members", QuarterdeckError):
            while not await _admit_unless_restarting(mesh_scope, mesh):
                if time.monotonic() >= deadline:
                    break
                await asyncio.sleep(POLL_EVERY_S)


async def _admit_unless_restarting(scope: Scope, mesh: str) -> bool:
    with log_and_ignore(logger, "reaching the upgraded mesh", Unreachable):
        async with await scope.attach() as client:
            require_mesh(client, mesh, "admit")
            rows = await client.nodes(mesh)
            if all(row.state != "updating" for row in rows):
                require_upgraded(rows, mesh)
                await admit_inherited(scope, client)
                return True
    return False


async def admit_inherited(scope: Scope, client: Client, besides: Collection[str] = ()) -> None:
    """Signs admissions for the members that predate signed admissions, if every host that responds knows them.

    They keep their secrets. Prints the names of the members that some host doesn't know. Skips the node ids in `besides`.
    """
    listed = (await client.ask(MEMBERS, Empty())).inherited
    inherited = [node for node in listed if id_of(node.pub) not in besides]
    if not inherited:
        return
    access = await verified_access(client)
    sync = access_sync_of(client)
    others = sync.known_hosts()[:WITNESSES_MAX] if sync else []
    answers = await asyncio.gather(*(_members_at(sync, host) for host in others if sync))
    views = {host.id: members for host, members in zip(others, answers, strict=True) if members is not None}
    # A host without secrets would get them by claiming that it has inherited a second key.
    members = access.state.members
    is_credible = any(node not in members or members[node].secrets for node in (client.id, *views))

    signed = {*access.state.removed, *(node for node, member in members.items() if member.op_id)}
    unsigned = [node for node in inherited if id_of(node.pub) not in signed]
    known_to_all = {(id_of(node.pub), node.name) for node in unsigned}.intersection(*views.values())
    agreed = [node for node in unsigned if is_credible and (id_of(node.pub), node.name) in known_to_all]
    await admit_nodes(scope, client, [Admitted(node.pub, node.name, None) for node in agreed])
    if agreed:
        print_notice(f"signed for the members from before the upgrade: {', '.join(_names(agreed))}")
    disputed = [node for node in unsigned if node not in agreed]
    if disputed:
        print_notice(
            f"not all hosts know {some_names(_names(disputed))}, so new hosts won't accept them; "
            "admit those that are yours with `qd admit NAME`"
        )


async def _members_at(sync: AccessSync, host: KnownHost) -> set[tuple[str, str]] | None:
    """Returns (id, name) of each node that a host accepts without an admission; None if the host can't be asked."""
    with log_and_ignore(logger, "asking a host for its members", QuarterdeckError):
        _, client = await sync.log_in_to_one_of([host])
        if isinstance(client, Refused):
            return None
        async with client:
            if not is_too_old(client.hello):
                return {
                    (id_of(node.pub), node.name) for node in (await client.ask(MEMBERS, Empty())).inherited
                }
            return {(row.id, row.name) for row in await list_all_nodes(client, client.mesh)}
    return None


def _names(nodes: Iterable[UnsignedNode]) -> list[str]:
    return sorted(node.name for node in nodes)
