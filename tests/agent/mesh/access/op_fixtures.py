"""An ops desk with everything around it that a test turns: clocks, operators, a node, and stand-ins for signatures."""

import asyncio
import hashlib
import json
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from agent.chain import Journal
from agent.mesh.access.op_interfaces import ApplyResult
from agent.mesh.access.processor import OpProcessor
from agent.protocol.ops.message import NAMESPACE, Op, build_op, new_ulid
from agent.protocol.ops.operators_file import Operators
from discovery.errors import Refused, RemoteError
from discovery.identity import Identity, id_text
from discovery.lifecycle import State
from discovery.sshkey import blob_of, fingerprint

NODE = Identity.from_seed(b"n" * 32)
TARGET = id_text(NODE.id)
NOW = 1_800_000_000_000
OPERATOR = Identity.from_seed(b"1" * 32).pub_openssh()
OBSERVER = Identity.from_seed(b"2" * 32).pub_openssh()
ADMIN = Identity.from_seed(b"3" * 32).pub_openssh()
EXPIRED = Identity.from_seed(b"4" * 32).pub_openssh()
NEAR = Identity.from_seed(b"5" * 32).pub_openssh()
STRANGER = Identity.from_seed(b"6" * 32).pub_openssh()
FILE = f"""\
environment="QD_ROLE=operate" {OPERATOR} ops1
{OBSERVER} viewer
environment="QD_ROLE=admin" {ADMIN} ops2
environment="QD_ROLE=admin",expiry-time="20200101" {EXPIRED} ops3
environment="QD_ROLE=admin",from="10.0.0.0/8" {NEAR} ops4
"""
RESULT_KEYS = {"recorded", "op_id", "target", "op", "result", "state", "reason", "code"}


@dataclass(frozen=True)
class Signer:
    line: str
    flags: int | None = None

    @property
    def blob(self) -> bytes:
        return blob_of(self.line)

    @property
    def fingerprint(self) -> str:
        return fingerprint(self.blob)


@dataclass(frozen=True)
class Carrier:
    kind: str = "home"
    fingerprint: str = "SHA256:carrier"


def sign(message: bytes, line: str = OPERATOR, namespace: str = NAMESPACE) -> str:
    """Stands for a signature: names the key, the namespace and the content."""
    return json.dumps([line, namespace, hashlib.sha256(message).hexdigest()])


def verify(message: bytes, armored: str, namespace: str) -> Signer:
    try:
        line, signed_namespace, digest = json.loads(armored)
    except (ValueError, TypeError) as error:
        raise RemoteError("no signature") from error
    if signed_namespace != namespace:
        raise Refused("wrong_namespace", f"signed for {signed_namespace}")
    if digest != hashlib.sha256(message).hexdigest():
        raise Refused("bad_signature", "the signature doesn't fit")
    return Signer(line)


class Node:
    """Stands for the node: records what it was told to do, and does as the test says."""

    def __init__(self) -> None:
        self.state = State.ALIVE
        self.applied: list[tuple[str, str]] = []
        self.act: Callable[[Op], Awaitable[Any]] | None = None
        self.began = asyncio.Event()

    def check(self, op: Op) -> None:
        """Nothing is refused beforehand."""

    async def prepare(self, op: Op, content: bytes | None) -> None:
        """Nor after a look at the host."""

    async def apply(self, op: Op, by: str) -> Any:
        self.applied.append((op.verb, by))
        self.began.set()
        if self.act is not None:
            return await self.act(op)
        return ApplyResult("done", self.state.word)


class Desk:
    """A control with everything around it that a test turns."""

    def __init__(self, place: Path) -> None:
        self.place = place
        self.wall = NOW
        self.mono = 1000.0
        self.events: list[dict[str, Any]] = []
        self.node = Node()
        self.ulids = 0
        file = place / "authorized_operators"
        file.write_text(FILE)
        file.chmod(0o600)
        self.operators = Operators(file)
        self.start()

    def start(self, **options: Any) -> None:
        self.journal = Journal(self.place / "journal.db", NODE, now_ms=lambda: self.wall)
        events = SimpleNamespace(emit=lambda kind, **fields: self.events.append({"kind": kind, **fields}))
        self.context: Any = SimpleNamespace(id=NODE.id, mesh="alpha", journal=self.journal, events=events)
        self.control = OpProcessor(
            self.context,
            self.operators,
            self.node,
            verify_signature=verify,
            wall_ms=lambda: self.wall,
            monotonic=lambda: self.mono,
            **options,
        )

    def restart(self, **options: Any) -> None:
        self.journal.close()
        self.start(**options)

    def op(self, verb: str = "kill", **changes: Any) -> bytes:
        self.ulids += 1
        fields: dict[str, Any] = {
            "mesh": "alpha",
            "target": TARGET,
            "op_id": new_ulid(NOW, self.ulids.to_bytes(10, "big")),
            "now_ms": self.wall,
        }
        fields |= changes
        if "nonce" not in fields:
            fields["nonce"] = self.control.challenge(Carrier())["nonce"]
        return build_op(verb, **fields)

    async def submit(self, message: bytes, line: str = OPERATOR, **more: Any) -> dict[str, Any]:
        return await self.control.submit(message, sign(message, line), Carrier(), **more)

    def records(self, kind: str) -> list[dict[str, Any]]:
        return [r.body or {} for r in self.journal.tail(10_000) if r.kind == kind]


@pytest.fixture
def desk(tmp_path: Path) -> Any:
    desk = Desk(tmp_path)
    yield desk
    desk.journal.close()
