"""Obtains invitations and mesh keys for new hosts, and keeps the local copy of the mesh key up to date."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

import msgspec

from agent.core.api.admission import GENERATIONS_PER_ROTATION, JOIN, JoinBundle
from agent.core.api.operations import INVITE, InviteResponse, SignedMessage
from agent.mesh.admission.bootstrap import make_join_bundle, replace_client_key_if_behind
from agent.mesh.admission.genesis_file import trusted_first_keys
from agent.mesh.admission.invitations import FIRST_KEYS_MAX, decode_token, encode_token
from agent.mesh.admission.keyring import KeyFile, pack_ring, unpack_ring
from agent.process.event_log import wall_ms
from agent.process.home import Home, read_identity
from discovery.errors import QuarterdeckError
from discovery.identity import Identity, verify
from discovery.rpc import Empty
from tui.ops.scope import Scope, print_notice

if TYPE_CHECKING:
    from tui.client.client import Client

logger = logging.getLogger(__name__)

INVITATION_TTL_MS = 600_000
POLL_EVERY_S = 0.2


class IssuedInvitation(InviteResponse):
    """An invitation, with the name and id of the node that issued it."""

    node: str
    id: str


async def request_invitation(scope: Scope, client: Client, ttl_ms: int) -> IssuedInvitation:
    """Requests an invitation from the connected agent, and returns its token, addresses and lifetime."""
    from tui.keys.signers import choose_signer, sign_op

    signer = await choose_signer(await scope.signer(), client, client.id, "invite")
    op = await sign_op(client, signer, "invite", client.id, {"ttl_ms": ttl_ms})
    request = SignedMessage(message=op.message, signature=op.signature)
    response = await client.ask(INVITE, request)
    return {**response, "node": client.name, "id": client.id}


async def pin_first_keys(scope: Scope, token_text: str) -> str:
    """Adds the trusted operator keys with which the mesh was founded to an invitation token.

    The host that joins with the token then accepts no other keys as the mesh's first operators.
    """
    token = decode_token(token_text)
    trusted = trusted_first_keys(scope.home, token.mesh, (await scope.signer()).fingerprint)
    if len(trusted) > FIRST_KEYS_MAX:
        logger.debug("not pinning %d founding keys: too many for a token", len(trusted))
        return token_text
    return encode_token(msgspec.structs.replace(token, first_keys=tuple(trusted)))


async def fetch_join_bundle(scope: Scope, client: Client) -> JoinBundle:
    """Fetches the bundle that a new host needs to join, by requesting an invitation and redeeming it locally.

    The new host itself may be unable to reach the inviting agent.
    """
    token = decode_token(str((await request_invitation(scope, client, INVITATION_TTL_MS))["token"]))
    link = await client.log_in_again(token.key(), "join")
    try:
        return await link.call(JOIN, Empty())
    finally:
        await link.close()


def local_join_bundle(home: Home, mesh: str) -> JoinBundle:
    """Builds a join bundle from the locally stored mesh keys, for deploying the first hosts of a mesh."""
    keyring = KeyFile(home.mesh_key_file(mesh), mesh).read(wall_ms())
    return make_join_bundle(home, mesh, pack_ring(keyring, _identity(home, mesh).sign, wall_ms()), [])


def update_own_keys(home: Home, mesh: str, bundle: JoinBundle, *, after_own_rotation: bool = False) -> None:
    """Stores the bundle's mesh key if the local one is older, so that a console on this machine can join.

    With `after_own_rotation`, this machine has just replaced the mesh key, so that change doesn't count as a missed one.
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
