"""Stores a secret or a contact in the mesh, encrypting its value for the receiving host."""

import logging
from collections.abc import Callable

from agent.chain.admin.access_set import AccessSet
from agent.protocol.lists.nodes import ListedNode
from agent.protocol.ops.secret_args import UNREACHED
from agent.secrets.envelope import digest_of, seal
from agent.secrets.secret_store import may_hold_secrets
from agent.spec.secret_rights import lacks_secrets
from discovery.errors import QuarterdeckError, Refused, RemoteError
from discovery.identity import id_text, node_id
from discovery.versions import runs_this_version
from tui.client.client import Client, PrintLine
from tui.keys.signers import Fields, Signer
from tui.ops.op_result import OpResult, blank_result, outcome_of
from tui.ops.sender import OpSender, Target, target_of

logger = logging.getLogger(__name__)

HOSTS_TRIED = 3


def admitted_holders(access: AccessSet | None, agent: str, verb: str) -> Callable[[str], bool]:
    """Returns a predicate on node ids: True if the signed admissions let that node receive the secret of the op `verb`.

    Members from before a mesh's upgrade have no signed admission. They pass only if `agent`, which lists them, may hold
    all secrets itself.
    """
    if access is None:  # The console over ssh has no access set, and runs on the agent's own host.
        return lambda node: True
    state = access.state
    trusts_agent = not lacks_secrets(state.members, int(agent, 16))

    def may_receive(node: str) -> bool:
        member = state.members.get(node)
        if member is None:
            return trusts_agent and node not in state.removed
        return member.secrets or verb == "add_contact"

    return may_receive


async def secret_holders(client: Client, may_receive: Callable[[str], bool]) -> list[Target]:
    """Returns the running nodes that may store a secret or contact, with the connected node first and workstations last.

    Raises Refused `max_role` if there are none.
    """

    def can_store(row: ListedNode) -> bool:
        running = row.state not in ("dead", "leaving", "updating") and not row.away
        return running and may_receive(row.id) and may_hold_secrets(row.kind, row.max_role or "admin")

    def rank(row: ListedNode) -> tuple[object, ...]:
        return (
            bool(row.workstation),
            not runs_this_version(row.data),  # after a lock-out, such a host gets no new secret
            row.id != client.id,
            row.state != "alive",
            row.name,
        )

    rows = sorted(filter(can_store, await client.nodes(client.mesh)), key=rank)
    if rows:
        return [target_of(row, client) for row in rows]
    needed = 'this requires one with max_role = "admin" and, for a secret, without --no-secrets'
    raise Refused("max_role", f"mesh {client.mesh}: no running host may hold contacts and secrets; {needed}")


async def store_value(
    client: Client, signer: Signer, verb: str, fields: Fields, value: bytes, timeout_s: float, warn: PrintLine
) -> OpResult:
    """Sends an encrypted secret or contact to a host, and returns the result.

    Tries the next host, up to HOSTS_TRIED, if a host is unreachable or can't connect to the contact's service to test
    it. Raises Refused `unverified` if the connected agent, which names those hosts, may be an impostor.
    Calls `warn` if that agent couldn't be verified.
    """
    may_receive = admitted_holders(await client.verify_agent(warn), client.id, verb)
    results = []
    for target in (await secret_holders(client, may_receive))[:HOSTS_TRIED]:
        try:
            envelope = seal(value, await _fetch_public_key(target))
        except QuarterdeckError as error:
            result: OpResult = {**blank_result(verb, target.id), **outcome_of(error, sent=False)}
        else:
            args = {**fields, "sha256": digest_of(envelope)}
            result = await OpSender(client, signer).attempt(
                verb, target.id, args, timeout_s, content=envelope
            )
        if result["result"] != "unreachable" and result["code"] not in (UNREACHED, "no_secrets"):
            return target.named_in(result)
        logger.debug("%s failed on %s: %s (%s)", verb, target.name, result["result"], result["code"])
        results.append(target.named_in(result))
    return next((result for result in results if result["code"] == UNREACHED), results[0])


async def _fetch_public_key(target: Target) -> bytes:
    """Fetches a node's public key, and verifies it against the node's id, so that a relay can't substitute it."""
    challenge = await target.client.challenge(target.id)
    try:
        key = bytes.fromhex(challenge["key"])
    except ValueError:
        key = b""
    if len(key) != 32 or id_text(node_id(key)) != target.id:
        raise RemoteError(f"{target.client.name} returned a key that doesn't belong to {target.name}")
    return key
