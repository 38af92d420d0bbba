"""Uploads an artifact: signs the put, and serves the file to the node that stores it."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from discovery.errors import RemoteError
from tui.keys.signers import Signer, sign_op

if TYPE_CHECKING:
    from agent.engine.copies.upload import UploadSource
    from tui.client.client import Client

ANSWER_KEYS = ("result", "name", "hash", "size", "replicas", "op_id", "node")


async def put_artifact(
    client: Client,
    signer: Signer,
    offer: UploadSource,
    name: str,
    replicas: int,
    on_progress: Callable[[int], None] = lambda done: None,
) -> dict[str, Any]:
    """Uploads a file to the node that `client` is attached to. Calls `on_progress` with the number of bytes that have
    arrived."""
    about = {"name": name, "hash": offer.hash, "list": offer.list_digest, "size": offer.size}
    op = await sign_op(client, signer, "put", client.id, about | {"replicas": replicas})
    client.link.methods = {**client.link.methods, **offer.methods()}
    answer: dict[str, Any] = {}
    async for item in client.link.stream("artifact_put", {"message": op.message, "signature": op.signature}):
        if not isinstance(item, dict):
            raise RemoteError(f"{client.name}: invalid answer; does it run another version?")
        if "result" in item:
            answer = item
        elif isinstance(item.get("done"), int):
            on_progress(item["done"])
    if not answer:
        raise RemoteError(f"put {name}: {client.name} did not report the result; run the command again")
    return {key: answer.get(key) for key in ANSWER_KEYS}
