"""Sends the op that stores a secret or a contact, with its value encrypted for the host that takes it."""

from __future__ import annotations

from agent.core.lists.nodes import ListedNode
from agent.core.ops.secret_args import UNREACHED
from agent.secrets.envelope import digest_of, seal
from agent.secrets.secret_store import may_hold_secrets
from discovery.errors import QuarterdeckError, Refused, RemoteError
from discovery.identity import id_text, node_id
from discovery.levels import REPORTS, supports, too_old
from tui.client.client import Client
from tui.keys.signers import Fields, Signer
from tui.ops.op_result import OpResult, blank_result, outcome_of
from tui.ops.sender import OpSender, Target, target_of

HOSTS_TRIED = 3


async def holders(client: Client) -> list[Target]:
    """Returns the running nodes of the client's mesh that may hold values: the answering one first, workstations last.
    Refused `max_role` if there is none."""

    def may(row: ListedNode) -> bool:
        running = row.state not in ("dead", "leaving", "updating") and not row.away
        return running and may_hold_secrets(row.kind, row.max_role or "admin")

    def rank(row: ListedNode) -> tuple[object, ...]:
        return (
            bool(row.workstation),
            row.id != client.id,
            row.state != "alive",
            row.name,
        )

    if rows := sorted(filter(may, await client.nodes(client.mesh)), key=rank):
        return [target_of(row, client) for row in rows]
    why = "no running host may hold contacts and secrets"
    raise Refused("max_role", f'mesh {client.mesh}: {why}; this requires one with max_role = "admin"')


async def store_value(
    client: Client, signer: Signer, verb: str, fields: Fields, value: bytes, timeout_s: float
) -> OpResult:
    """Returns the result of the first host that answers, and that gets a connection for the test of a contact."""
    results = []
    for target in (await holders(client))[:HOSTS_TRIED]:
        try:
            envelope = seal(value, await _key_of(target, has_report="report" in fields))
        except QuarterdeckError as error:
            result: OpResult = {**blank_result(verb, target.id), **outcome_of(error, sent=False)}
        else:
            args = {**fields, "sha256": digest_of(envelope)}
            result = await OpSender(client, signer).attempt(
                verb, target.id, args, timeout_s, content=envelope
            )
        if result["result"] != "unreachable" and result["code"] != UNREACHED:
            return target.named_in(result)
        results.append(target.named_in(result))
    return next((result for result in results if result["code"] == UNREACHED), results[0])


async def _key_of(target: Target, *, has_report: bool) -> bytes:
    """Returns the public key of a node. Its id is the beginning of that key, so a node on the way can't name another."""
    challenge = await target.client.challenge(target.id)
    if has_report and not supports(challenge, REPORTS):
        raise Refused("old_build", too_old(target.name, to="send reports"))
    if (text := challenge.get("key")) is None:
        raise Refused("old_build", too_old(target.name, to="store contacts and secrets"))
    try:
        key = bytes.fromhex(text)
    except ValueError:
        key = b""
    if len(key) != 32 or id_text(node_id(key)) != target.id:
        raise RemoteError(f"{target.client.name} returned a key that doesn't belong to {target.name}")
    return key
