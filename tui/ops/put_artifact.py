"""Uploads an artifact: signs the put, and serves the file to the node that stores it."""

import contextlib
from collections.abc import Callable
from typing import TypedDict

import msgspec

from agent.protocol.api.artifacts import ARTIFACT_PUT, ArtifactPutItem
from agent.protocol.api.operations import SignedMessage
from discovery.errors import RemoteError
from tui.keys.signers import Signer, sign_op
lazy from agent.storage.upload import UploadSource
lazy from tui.client.client import Client


class StoredArtifact(TypedDict):
    """The response of the node that has stored a file."""

    result: str
    name: str
    hash: str
    size: int
    replicas: int
    op_id: str | None
    node: str


async def put_artifact(
    client: Client,
    signer: Signer,
    source: UploadSource,
    name: str,
    replicas: int,
    on_progress: Callable[[int], None] = lambda done: None,
) -> StoredArtifact:
    """Uploads a file to the connected node. Calls `on_progress` with the number of bytes transferred so far."""
    fields = {"name": name, "hash": source.hash, "list": source.list_digest, "size": source.size}
    op = await sign_op(client, signer, "put", client.id, fields | {"replicas": replicas})
    client.link.methods = {**client.link.methods, **source.methods()}
    response: ArtifactPutItem | None = None
    async for item in client.link.stream(
        ARTIFACT_PUT, SignedMessage(message=op.message, signature=op.signature)
    ):
        if isinstance(item.get("done"), int) and "result" not in item:
            on_progress(item["done"])
        else:
            response = item or response
    with contextlib.suppress(msgspec.ValidationError):
        return msgspec.convert(response, StoredArtifact)
    raise RemoteError(f"put {name}: {client.name} did not report the result; run the command again")
