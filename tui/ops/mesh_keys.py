"""Gets invitations and the keys of a mesh for new hosts, and keeps this machine's copy of them current."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from agent.core.api.admission import JOIN, JoinBundle
from agent.core.api.operations import INVITE, InviteRequest, InviteResponse
from agent.mesh.admission.bootstrap import make_join_bundle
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

INVITED_MS = 600_000
POLL_EVERY_S = 0.2


class IssuedInvitation(InviteResponse):
    """An invitation, with the name and id of the node that issued it."""

    node: str
    id: str


async def ask_token(scope: Scope, client: Client, ttl_ms: int) -> IssuedInvitation:
    """Returns an invitation from the agent that answers: its `token`, the addresses where it is valid, and for how
    long."""
    from tui.keys.signers import choose_signer, sign_op

    signer = await choose_signer(await scope.signer(), client, client.id, "invite")
    op = await sign_op(client, signer, "invite", client.id, {"ttl_ms": ttl_ms})
    request = InviteRequest(ttl_ms=ttl_ms, message=op.message, signature=op.signature)
    response = await client.ask(INVITE, request)
    return {**response, "node": client.name, "id": client.id}


async def pin_first_keys(scope: Scope, token_text: str) -> str:
    """Returns the token with the first operators that this machine knows, so that the new host accepts no others."""
    token = decode_token(token_text)
    trusted = trusted_first_keys(scope.home, token.mesh, (await scope.signer()).fingerprint)
    if len(trusted) > FIRST_KEYS_MAX:
        return token_text  # they don't fit into a token
    return encode_token(msgspec.structs.replace(token, first_keys=tuple(trusted)))


async def bundle_of_agent(scope: Scope, client: Client) -> JoinBundle:
    """Has the agent issue an invitation, and uses it from here: a new host may be unable to call that agent."""
    token = decode_token(str((await ask_token(scope, client, INVITED_MS))["token"]))
    link = await client.log_in_again(token.key(), "join")
    try:
        return await link.call(JOIN, Empty())
    finally:
        await link.close()


def bundle_of_home(home: Home, mesh: str) -> JoinBundle:
    """Returns the keys that this machine has of a mesh, for its first hosts."""
    kept = KeyFile(home.mesh_key_file(mesh), mesh).read(wall_ms())
    return make_join_bundle(home, mesh, pack_ring(kept, _identity(home, mesh).sign, wall_ms()), [])


def update_own_keys(home: Home, mesh: str, bundle: JoinBundle) -> None:
    """Stores the bundle's key of the mesh if this machine has an older one, so that a console can join."""
    if mesh in home.meshes():
        kept = unpack_ring(bundle.ring, mesh, _identity(home, mesh).pub, verify, wall_ms())
        KeyFile(home.mesh_key_file(mesh), mesh).advance(kept, wall_ms())


async def take_new_key(scope: Scope, client: Client) -> None:
    """Gets the new key for this machine after a rotation, unless a node here has got it."""
    if client.entry is None and client.mesh in scope.home.meshes():
        try:
            update_own_keys(scope.home, client.mesh, await bundle_of_agent(scope, client))
        except QuarterdeckError as error:
            print_notice(f"this machine keeps the old key, so its console will attach to a host: {error}")


def _identity(home: Home, mesh: str) -> Identity:
    return read_identity(home.mesh_identity_file(mesh), f"identity of mesh {mesh}")
