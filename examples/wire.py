#!/usr/bin/env python3
"""Talks to an agent in asyncssh and msgpack alone: what docs/internals/wire.md says, read by somebody else.

    python examples/wire.py ~/.local/state/quarterdeck/run/lab.web1.json ~/.config/quarterdeck/client_ed25519 hello
    python examples/wire.py RUN_FILE KEY nodes '{"mesh": "lab"}'

RUN_FILE says where a node of this host listens, and shows its key. One line of JSON for each answer; status 1 when the
node refuses.
"""

import asyncio
import base64
import json
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import asyncssh
import msgpack

CALL, RESULT, ERROR, STREAM, ITEM, END, CREDIT = 0, 1, 2, 3, 4, 5, 7
ITEM_COST_BYTES = 256


class RefusedByNode(Exception):
    """The node's answer is an error: `{kind, code, text}`."""


class Wire:
    """One channel to a node. One question at a time: that is all that this example needs."""

    def __init__(self, writer: asyncssh.SSHWriter[bytes], reader: asyncssh.SSHReader[bytes]) -> None:
        self._writer, self._reader = writer, reader
        self._id = 0

    def _send(self, kind: int, method: str, body: Any) -> None:
        frame = msgpack.packb([kind, self._id, method, body])
        self._writer.write(len(frame).to_bytes(4, "big") + frame)

    async def _frame(self) -> tuple[int, Any, int]:
        """The next frame that belongs to our question: its kind, its body, and its size with the length before it."""
        while True:
            size = int.from_bytes(await self._reader.readexactly(4), "big")
            kind, call, _, body = msgpack.unpackb(await self._reader.readexactly(size))
            if call == self._id and kind in (RESULT, ERROR, ITEM, END):
                return kind, body, 4 + size

    async def ask(self, method: str, params: object) -> AsyncIterator[Any]:
        """What a method answers: one value of a call, or the items of a stream. The node says which of the two it is."""
        self._id += 1
        self._send(CALL, method, params)
        kind, body, _ = await self._frame()
        if kind == RESULT:
            yield body
            return
        if body.get("code") != "wrong_kind":
            raise RefusedByNode(body)
        self._id += 1
        self._send(STREAM, method, params)
        while True:
            kind, body, size = await self._frame()
            if kind == ERROR:
                raise RefusedByNode(body)
            if kind == END:
                return
            self._send(CREDIT, "", size + ITEM_COST_BYTES)
            yield body


def plain(value: Any) -> Any:
    """Bytes have no place in JSON: base64."""
    return base64.b64encode(value).decode() if isinstance(value, bytes) else str(value)


async def main(run_file: str, key: str, method: str, params: str = "{}") -> None:
    node = json.loads(Path(run_file).read_text())
    host, _, port = node["addr"].rpartition(":")
    blob = b"".join(
        len(part).to_bytes(4, "big") + part for part in (b"ssh-ed25519", base64.b64decode(node["pub"]))
    )
    shown = asyncssh.import_public_key(f"ssh-ed25519 {base64.b64encode(blob).decode()}")
    async with asyncssh.connect(
        host.strip("[]"),
        int(port),
        username="home",
        client_keys=[key],
        known_hosts=([shown], [], []),
        config=None,
    ) as connection:
        writer, reader, _ = await connection.open_session(subsystem="quarterdeck", encoding=None)
        async for answer in Wire(writer, reader).ask(method, json.loads(params)):
            print(json.dumps(answer, default=plain))


if __name__ == "__main__":
    if len(sys.argv) not in (4, 5):
        sys.exit(__doc__)
    try:
        asyncio.run(main(*sys.argv[1:]))
    except RefusedByNode as why:
        sys.exit(f"refused: {why}")
