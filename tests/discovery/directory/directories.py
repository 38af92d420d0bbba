"""A directory of meshes and what others tell it: summaries, records and entries, signed by stand-ins for keys."""

from collections.abc import Callable
from hashlib import sha512
from typing import Any

from discovery.directory import Directory, MeshEntry, NodeEntry
from discovery.lifecycle import Evidence, State
from discovery.member import Record, SignedRecord, seal_record
from discovery.summary import SignedSummary, Summary, seal_summary

TTL_S = 6.0
ADDR = ("10.0.0.9", 7000)


def pub(name: object) -> bytes:
    return sha512(repr(name).encode()).digest()[:32]


def sign_as(key: bytes) -> Callable[[bytes], bytes]:
    """Stands in for ed25519 where thousands of signatures are made: whoever knows the key's name can sign."""
    return lambda data: sha512(key + data).digest()


def fits(key: bytes, data: bytes, sig: bytes) -> bool:
    return sign_as(key)(data) == sig


def summary(mesh: str = "beta", key: bytes | None = None, **changes: Any) -> SignedSummary:
    key = key or pub(mesh)
    fields = {
        "mesh": mesh,
        "mesh_pub": key,
        "epoch": 1,
        "renewal": 0,
        "publisher": pub(f"{mesh} gateway"),
        "publisher_name": f"{mesh}.gateway.1",
        "addrs": [ADDR],
        "counts": {State.ALIVE: 3},
        **changes,
    }
    return seal_summary(Summary(**fields), sign_as(key))


def signed_record(mesh: str, node: object, **changes: Any) -> SignedRecord:
    fields = {
        "pub": pub(node),
        "mesh": mesh,
        "name": f"{mesh}.n",
        "kind": "compute",
        "incarnation": 1,
        "version": 1,
        "state": State.ALIVE,
        "addrs": [ADDR],
        **changes,
    }
    return seal_record(Record(**fields), sign_as(fields["pub"]))


def entry(mesh: str = "beta", node: object = 1, *, state: State = State.ALIVE, **changes: Any) -> NodeEntry:
    """An entry as an honest publisher makes it, but for `changes`; what belongs to the record goes there."""
    own = {
        key: changes.pop(key) for key in list(changes) if key in Record.__struct_fields__ and key != "state"
    }
    dead = state is State.DEAD
    record = signed_record(mesh, node, state=State.ALIVE if dead else state, **own)
    fields = {"since_ms": 5_000, "seen_ms": 100, "received_ms": 4_000, **changes}
    if dead:
        fields = {"evidence": Evidence.SILENT, **fields}
    return NodeEntry(**{"record": record, "state": state, **fields})


def node_of(node: object) -> int:
    return int.from_bytes(pub(node)[:8], "little")


def new_directory(**changes: Any) -> Directory:
    return Directory(**{"home": "alpha", "home_pub": pub("alpha"), "verify": fits, **changes})


def fed(*entries: NodeEntry, now: float = 0.0, **changes: Any) -> Directory:
    one = new_directory(**changes)
    one.merge_summary(summary(), 0, now)
    one.merge_rows("beta", entries, [], now, full=True)
    one.drain()
    return one


def kinds(directory: Directory) -> list[str]:
    return [type(event).__name__ for event in directory.drain()]


def beta(directory: Directory) -> MeshEntry:
    return directory.meshes["beta"]
