"""Obtains invitations and mesh keys for new hosts, and keeps the local copy of the mesh key up to date."""

import os
from typing import TypedDict

import msgspec

from agent.mesh.admission.access_file import AccessFile
from agent.mesh.admission.bootstrap import make_join_bundle, replace_client_key_if_behind
from agent.mesh.admission.genesis_file import trusted_first_keys
from agent.mesh.admission.invitation_token import FIRST_KEYS_MAX, SECRET_BYTES, Token, encode_token, pack_host
from agent.mesh.admission.keyring import (
    KeyFile,
    StoredRing,
    pack_ring,
    start_urgent_rotation,
    switch_ring,
    unpack_ring,
)
from agent.protocol.api.admission import GENERATIONS_PER_ROTATION, INVITER, JOIN_KEYS, JoinBundle
from agent.protocol.ops.access_args import REVOKED_MAX
from agent.system.home import Home, read_identity
from agent.system.runtime.event_log import wall_ms
from discovery.errors import QuarterdeckError, RemoteError
from discovery.identity import Identity, verify
from discovery.member import addr_text
from discovery.rpc import Empty
from discovery.seal import KEY_BYTES
from tui.ops.scope import Scope, print_notice
lazy from tui.client.client import Client
lazy from tui.client.dial.access_sync import exchange
lazy from tui.ops.access_change import require_done, send_access_op
lazy from tui.ops.admit_nodes import admit_inherited, verified_access


class IssuedInvitation(TypedDict):
    """The output of `qd invite --json`."""

    token: str
    mesh: str
    addrs: list[str]
    ttl_ms: int
    expires_at_ms: int
    open: int
    op_id: str
    node: str
    id: str
    secrets: bool


async def issue_invitation(scope: Scope, client: Client, ttl_ms: int, *, secrets: bool) -> IssuedInvitation:
    """Signs an invitation through the connected agent, and returns its token."""
    inviter = await client.ask(INVITER, Empty())
    access = await verified_access(client)
    signer = await scope.signer()
    first_keys = trusted_first_keys(scope.home, client.mesh, signer.fingerprint)
    assert client.link.login.pub is not None
    token = Token(
        mesh=client.mesh,
        host_pub=client.link.login.pub,
        secret=os.urandom(SECRET_BYTES),
        expires_s=0,
        hosts=[(pack_host(host), port) for host, port in inviter.addrs],
        first_keys=tuple(first_keys) if len(first_keys) <= FIRST_KEYS_MAX else (),
    )
    revoked = [key for key in access.state.cuts if key in access.state.recorded_cuts]
    fields = {
        "ttl_ms": ttl_ms,
        "pub": token.key().pub,
        "secrets": secrets,
        "revoked": revoked[-REVOKED_MAX:],
        "generation": inviter.generation,
    }
    result = await send_access_op(client, signer, "invite", fields, scope.timeout_s)
    require_done(result, "invite")
    # A new host inherits no members, so it would reject those that nobody has signed for.
    await admit_inherited(scope, client)

    access, _ = await exchange(client, await verified_access(client))
    invitation = access.state.invitations.get(str(result["op_id"]))
    if invitation is None:
        raise RemoteError(
            f"invite: this machine doesn't know your key as an admin of {client.mesh}; copy "
            f"meshes/{client.mesh}/genesis_operators from a host to this machine's configuration folder"
        )
    token = msgspec.structs.replace(
        token, expires_s=invitation.expires_ms // 1000, record_id=invitation.record_id
    )
    return {
        "token": encode_token(token),
        "mesh": client.mesh,
        "addrs": [addr_text(addr) for addr in inviter.addrs],
        "ttl_ms": ttl_ms,
        "expires_at_ms": invitation.expires_ms,
        "open": inviter.open + 1,
        "op_id": invitation.op_id,
        "node": client.name,
        "id": client.id,
        "secrets": secrets,
    }


async def fetch_join_bundle(scope: Scope, client: Client) -> JoinBundle:
    """Returns the mesh keys that a new host needs: from local files if the agent is local, and otherwise from the agent."""
    if client.entry is not None:
        return local_join_bundle(scope.home, client.mesh)
    return await client.ask(JOIN_KEYS, Empty())


def local_join_bundle(home: Home, mesh: str) -> JoinBundle:
    """Builds a join bundle from the locally stored mesh keys, for deploying the first hosts of a mesh."""
    keyring = KeyFile(home.mesh_key_file(mesh), mesh).read(wall_ms())
    return make_join_bundle(home, mesh, pack_ring(keyring, _identity(home, mesh).sign, wall_ms()), [])


def replace_possibly_stolen_key(home: Home, mesh: str) -> None:
    """Rotates the locally stored mesh key if a thief may have it. Call this only if no host can supply the current key.

    Every command fetches the records of a lock-out, but not the key that it has put in place. Hosts that still exist
    adopt the new key, unless theirs is newer, once a command has brought them the admission of a new host.
    """
    state = AccessFile(home, mesh).read().state
    if not state.cuts and not state.stolen:
        return
    key_file = KeyFile(home.mesh_key_file(mesh), mesh)
    rotated = switch_ring(start_urgent_rotation(key_file.read(wall_ms()).ring, os.urandom(KEY_BYTES)))
    replace_client_key_if_behind(home, mesh, rotated.generation)
    key_file.advance(StoredRing(msgspec.structs.replace(rotated, old=()), {}), wall_ms())


def update_own_keys(home: Home, mesh: str, bundle: JoinBundle, *, after_own_rotation: bool = False) -> None:
    """Stores the bundle's mesh key if the local one is older, so that a console on this machine can join.

    `after_own_rotation` means that this machine has just rotated the key, so it hasn't missed that rotation.
    """
    if mesh in home.meshes():
        keyring = unpack_ring(bundle.ring, mesh, _identity(home, mesh).pub, verify, wall_ms())
        own_generations = GENERATIONS_PER_ROTATION if after_own_rotation else 0
        replace_client_key_if_behind(home, mesh, keyring.ring.generation - own_generations)
        KeyFile(home.mesh_key_file(mesh), mesh).advance(keyring, wall_ms())


async def fetch_rotated_key(scope: Scope, client: Client) -> None:
    """Fetches the new mesh key after a rotation. Skipped if the client uses a local node, which already has the key."""
    if client.entry is None and client.mesh in scope.home.meshes():
        try:
            update_own_keys(
                scope.home, client.mesh, await fetch_join_bundle(scope, client), after_own_rotation=True
            )
        except QuarterdeckError as error:
            print_notice(f"this machine keeps the old key, so its console will attach to a host: {error}")


def _identity(home: Home, mesh: str) -> Identity:
    return read_identity(home.mesh_identity_file(mesh), f"identity of mesh {mesh}")
