"""Artifact requests of people: authorised puts, forwarded gets, and the list of holders."""

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from agent.protocol.api.artifacts import FETCH_METHODS
from agent.protocol.ops.message import NAMESPACE, new_ulid
from agent.storage.blob_fetch import LinkSource, WantedBlob, fetch
from agent.storage.chunks import CHUNK_BYTES
from agent.storage.holdings import Item
from agent.storage.partial_file import PartialFile
from agent.storage.put_op import decode_put
from agent.storage.upload import UploadSource
from discovery import sshsig
from discovery.errors import LocalError, QuarterdeckError, Refused, RemoteError
from discovery.identity import Identity, id_text
from discovery.links import Link, dial
from tests.agent.storage.data_nodes import (
    MESH,
    OPERATOR,
    DataNode,
    build_put,
    random_bytes,
    running_nodes,
    wait_for_holders,
)
from tests.raw_rpc import raw, raw_stream
from tests.waiting import async_wait_until

DATA = random_bytes(2 * CHUNK_BYTES + 9)
KEY: Any = ("artifact", "model")


@contextlib.asynccontextmanager
async def person(
    station: DataNode, offer: UploadSource | None = None, username: str = "home"
) -> AsyncIterator[Link]:
    methods = {} if offer is None else offer.methods()
    link = await dial(
        station.addr, identity=OPERATOR, username=username, expect_pub=station.identity.pub, methods=methods
    )
    try:
        yield link
    finally:
        await link.close()


def offered(path: Path, data: bytes = DATA) -> UploadSource:
    path.write_bytes(data)
    offer = UploadSource(path)
    offer.compute_hash()
    return offer


async def signed(
    station: DataNode, link: Link, offer: UploadSource, signer: Identity = OPERATOR, **changes: Any
) -> dict[str, Any]:
    challenge = await link.call(raw("challenge"), {})
    fields: dict[str, Any] = {
        "name": "model",
        "hash": offer.hash,
        "list": offer.list_digest,
        "size": offer.size,
        "replicas": 2,
        "mesh": MESH,
        "target": id_text(station.id),
        "op_id": new_ulid(challenge["wall_ms"], os.urandom(10)),
        "nonce": challenge["nonce"],
        "now_ms": challenge["wall_ms"],
    }
    message = build_put(**{**fields, **changes})
    return {"message": message, "signature": sshsig.sign(message, signer, NAMESPACE)}


async def put(link: Link, params) -> list[Any]:
    return [item async for item in link.stream(raw_stream("artifact_put"), params)]


async def refusal(work: Any) -> str:
    with pytest.raises(Refused) as reported:
        await work
    return reported.value.code


def test_put_file_is_stored_by_first_node_then_by_replica_count(tmp_path: Path) -> None:
    async def run() -> None:
        offer = offered(tmp_path / "file")
        async with running_nodes(tmp_path, 3) as stations, person(stations[0], offer) as link:
            items = await put(link, await signed(stations[0], link, offer))
            last = items.pop()
            assert (
                last["result"] == "done" and last["hash"] == offer.hash and last["node"] == stations[0].name
            )
            assert all(item["total"] == len(DATA) and 0 <= item["done"] <= len(DATA) for item in items)
            for station in await wait_for_holders(stations, "model", 2):
                entry = station.data.store.entry("model")
                assert (
                    entry is not None
                    and entry.put_by == sshsig.verify(entry.message, entry.signature, NAMESPACE).fingerprint
                )
                assert station.data.store.blob_file(entry.hash).read_bytes() == DATA
        offer.close()

    asyncio.run(run())


def test_put_by_unauthorized_key_is_refused_before_file_is_read(tmp_path: Path) -> None:
    async def run() -> None:
        offer = offered(tmp_path / "file")
        asked: list[Any] = []

        async def watched(link: Link, params) -> Any:
            asked.append(params)
            return {}

        async with running_nodes(tmp_path, 1) as (station,), person(station, offer) as link:
            link.methods = {"offer": watched, "offer_list": watched}
            stranger = Identity.from_seed(b"z" * 32)
            assert await refusal(put(link, await signed(station, link, offer, stranger))) == "unknown_key"
            station.roll.role = "observe"
            assert await refusal(put(link, await signed(station, link, offer))) == "role"
            station.roll.role = "operate"
            other = await signed(station, link, offer, target="0" * 16)
            assert await refusal(put(link, other)) == "wrong_target"
            assert await refusal(put(link, await signed(station, link, offer, mesh="beta"))) == "wrong_mesh"
            late = await signed(station, link, offer, now_ms=station.wall_ms - 200_000)
            assert await refusal(put(link, late)) == "expired"
            early = await signed(station, link, offer, now_ms=station.wall_ms + 20_000)
            assert await refusal(put(link, early)) == "not_yet"
            assert (
                await refusal(put(link, await signed(station, link, offer, nonce="0" * 32)))
                == "unknown_nonce"
            )
            forged = await signed(station, link, offer)
            forged["message"] = forged["message"].replace(b'"replicas":2', b'"replicas":9')
            assert await refusal(put(link, forged)) == "bad_signature"
            assert station.data.requests.counters["put_refused"] == 8
            for nonsense in (
                None,
                {},
                {"message": "text", "signature": ""},
                {"message": b"", "signature": b""},
            ):
                with pytest.raises(RemoteError):
                    await put(link, nonsense)
        async with running_nodes(tmp_path / "b", 1) as (station,), person(station, offer, "mesh") as link:
            assert await refusal(put(link, await signed(station, link, offer))) == "login"
        assert not asked and not station.data.store.entries()
        offer.close()

    asyncio.run(run())


def test_put_without_possible_effect_is_refused_with_reason(tmp_path: Path) -> None:
    async def run() -> None:
        offer = offered(tmp_path / "file")
        async with running_nodes(tmp_path, 1) as (station,), person(station, offer) as link:
            station.data.add_holding(Item("chain", "log", count=1))
            await asyncio.sleep(0)
            for name in ("log", "admin"):
                assert await refusal(put(link, await signed(station, link, offer, name=name))) == "name_taken"
            await station.take("model", b"later", at_ms=station.wall_ms + 1)
            await asyncio.sleep(0)
            assert await refusal(put(link, await signed(station, link, offer))) == "older"
            station.data.store.reserve_bytes = 2**60
            full = await signed(station, link, offer, name="other")
            assert await refusal(put(link, full)) == "disk_full"
            station.data.store.reserve_bytes = 0
            await station.runtime.loop.publish(_drain(station))
            assert await refusal(put(link, await signed(station, link, offer, name="other"))) == "draining"
        offer.close()

    asyncio.run(run())


def _drain(station: DataNode) -> Any:
    from agent.programs.reconciler.inputs import Admin, AdminOp

    return Admin(AdminOp("drain", station.id))


def test_interrupted_put_resumes(tmp_path: Path) -> None:
    async def run() -> None:
        offer = offered(tmp_path / "file")
        async with running_nodes(tmp_path, 1) as (station,):
            asked: list[int] = []

            async def stops(link: Link, params) -> AsyncIterator[bytes]:
                asked.append(params["offset"])
                if params["offset"] == 0:
                    yield DATA[:CHUNK_BYTES]
                    part = station.place / "parts" / f"{offer.hash}.part"
                    await async_wait_until(lambda: part.exists() and part.stat().st_size == CHUNK_BYTES)
                    link.abort()
                else:
                    yield DATA[params["offset"] :]

            for last in (False, True):
                async with person(station, offer) as link:
                    link.methods = {**link.methods, "offer": _small(stops)}
                    params = await signed(station, link, offer, replicas=1)
                    if last:
                        assert (await put(link, params))[-1]["result"] == "done"
                    else:
                        with pytest.raises(QuarterdeckError):
                            await put(link, params)
                        await async_wait_until(lambda: not station.data.requests._running_puts)
            assert asked[0] == 0 and asked[-1] == CHUNK_BYTES
        offer.close()

    asyncio.run(run())


def _small(method: Any) -> Any:
    """Splits the pieces so that each fits into a frame."""

    async def cut(link: Link, params) -> AsyncIterator[bytes]:
        async for data in method(link, params):
            for at in range(0, len(data), 2**18):
                yield data[at : at + 2**18]

    return cut


def test_file_changed_during_put_is_not_stored(tmp_path: Path) -> None:
    async def run() -> None:
        path = tmp_path / "file"
        offer = offered(path)
        path.write_bytes(DATA[:100] + b"!" + DATA[101:])
        async with running_nodes(tmp_path, 1) as (station,), person(station, offer) as link:
            assert await refusal(put(link, await signed(station, link, offer))) == "corrupt"
            assert not station.data.store.entries()
        offer.close()

    asyncio.run(run())


def test_get_does_not_wait_for_a_frozen_holder(tmp_path: Path) -> None:
    async def run() -> None:
        async with running_nodes(tmp_path, 3) as nodes:
            await nodes[-1].take("model", DATA, replicas=2)
            await wait_for_holders(nodes, "model", 2)
            holders = [node for node in nodes if node.holds("model")]
            (reader,) = (node for node in nodes if node not in holders)
            for frozen, healthy in (holders, holders[::-1]):
                no_link = reader.dialling.setdefault(frozen.id, asyncio.Lock())
                async with no_link, person(reader) as link:
                    found = await link.call(raw("artifact"), {"name": "model"})
                    assert healthy.name in found["holders"]
                    assert await link.call(raw("fetch_list"), {"hash": found["hash"]})

    asyncio.run(run())


def test_get_from_other_node_is_forwarded_from_holder(tmp_path: Path) -> None:
    async def run() -> None:
        async with running_nodes(tmp_path, 2) as (low, high):
            await high.take("model", DATA, replicas=1)
            await wait_for_holders([low, high], "model", 1)
            async with person(low) as link:
                found = await link.call(raw("artifact"), {"name": "model"})
                assert found["holders"] == [high.name]
                entry = low.data.artifacts.decode_entry("model", found)

                async def there() -> Link:
                    return link

                part = await fetch(
                    WantedBlob(entry.hash, entry.size, entry.list),
                    [LinkSource("low", there, FETCH_METHODS)],
                    lambda hashes: PartialFile(tmp_path / "out", entry.hash, entry.size, hashes),
                )
                part.finish()
                assert (tmp_path / "out").read_bytes() == DATA
                assert not low.holds("model") and low.data.requests.counters["passed_on"] >= 1
                assert await refusal(link.call(raw("artifact"), {"name": "nothing"})) == "unknown"
                assert await refusal(link.call(raw("fetch_list"), {"hash": "0" * 64})) == "unknown"

    asyncio.run(run())


def test_nodes_forward_no_blobs_to_other_nodes(tmp_path: Path) -> None:
    async def run() -> None:
        async with running_nodes(tmp_path, 3) as (one, two, three):
            entry = await three.take("model", DATA, replicas=1)
            await wait_for_holders([one, two, three], "model", 1)
            link = await one.link_to(two.id)
            assert await refusal(link.call(raw("fetch_list"), {"hash": entry.hash})) == "login"
            assert (
                await refusal(anext(aiter(link.stream(raw_stream("fetch"), {"hash": entry.hash})))) == "login"
            )
            assert await refusal(link.call(raw("artifact"), {"name": "model"})) == "unknown"

    asyncio.run(run())


@pytest.mark.slow
def test_holder_without_valid_put_is_skipped(tmp_path: Path) -> None:
    async def run() -> None:
        async with running_nodes(tmp_path, 3) as stations:
            honest, forger, puller = stations
            await honest.take("model", DATA, replicas=3)
            entry = honest.data.store.entry("model")
            assert entry is not None
            await wait_for_holders(stations, "model", 3)
            await puller.data.artifacts.drop("model")

            async def forged(link: Link, params) -> Any:
                message = entry.message.replace(b'"replicas":3', b'"replicas":9')
                assert decode_put(message).args.replicas == 9
                return {"message": message, "signature": entry.signature}

            forger.listener.methods = {**forger.data.methods(), "artifact": forged}
            for link in [*forger.links.values(), *forger.listener.links]:
                link.methods = forger.listener.methods
            await puller.data.artifacts.fetch("model", [forger.id, honest.id], lambda done, total: None)
            assert puller.data.store.entry("model") == entry
            assert puller.data.artifacts.counters["bad_put"] >= 1

    asyncio.run(run())


def test_chain_rows_show_counts_holders_leader_and_pulls_of_other_nodes(tmp_path: Path) -> None:
    async def run() -> None:
        async with running_nodes(tmp_path, 2) as (low, high):
            await high.take("model", DATA, replicas=2)
            low.data.add_holding(Item("chain", "log", size=5, count=3))
            await wait_for_holders([low, high], "model", 2)
            high.data.replica_actions.pulls = lambda: [_Pull()]  # type: ignore[assignment,list-item,return-value]
            high.data.requests.context = msgspec.structs.replace(
                high.data.requests.context, stabilising_ms=lambda name: 7 if name == "model" else 0
            )
            await async_wait_until(lambda: low.data.holdings.key_of("log") is not None)
            async with person(low) as link:
                log, model = (await link.call(raw("chains"), {}))["rows"]
            entry = high.data.store.entry("model")
            assert entry is not None
            assert model == {
                "name": "model",
                "kind": "artifact",
                "mesh": MESH,
                "held": 2,
                "desired": 2,
                "leader": high.name,
                "holders": [low.name, high.name],
                "size": len(DATA),
                "hash": entry.hash,
                "held_back": None,
                "stabilising_ms": 7,
                "pulls": [{"node": high.name, "done": 3, "total": 9}],
            }
            assert (log["kind"], log["held"], log["desired"], log["hash"]) == ("chain", 1, 3, None)
            assert list(log) == list(model)

    asyncio.run(run())


def test_chain_rows_show_that_put_of_revoked_operator_is_not_copied(tmp_path: Path) -> None:
    def check_signer(signer: Any, put: Any) -> None:
        raise Refused("revoked", "key SHA256:x was revoked by ops1")

    async def run() -> None:
        async with running_nodes(tmp_path, 2, check_signer=check_signer) as (holder, other):
            other.cordoned = True
            await holder.take("model", DATA, replicas=2)
            await async_wait_until(lambda: other.data.holdings.key_of("model") is not None)
            for asked in (holder, other):
                async with person(asked) as link:
                    (row,) = (await link.call(raw("chains"), {}))["rows"]
                why = "no other node can take it: key SHA256:x was revoked by ops1"
                assert (row["held"], row["desired"], row["held_back"]) == (1, 2, why)

    asyncio.run(run())


class _Pull:
    kind, name, done, total = "artifact", "model", 3, 9


def test_upload_of_missing_file_or_folder_fails_with_one_line(tmp_path: Path) -> None:
    for path in (tmp_path, tmp_path / "nothing"):
        with pytest.raises(LocalError, match="specify a readable file"):
            UploadSource(path)


def test_upload_of_folder_leaves_no_descriptor_open(tmp_path: Path) -> None:
    with pytest.raises(LocalError, match="Is a directory"):
        UploadSource(tmp_path)
    assert tmp_path.resolve() not in [fd.resolve() for fd in Path("/proc/self/fd").iterdir()]


@pytest.mark.parametrize(
    "changes",
    [
        {"name": "../x"},
        {"name": "X"},
        {"name": ""},
        {"hash": "AA"},
        {"hash": "g" * 64},
        {"size": -1},
        {"replicas": 65},
        {"replicas": -1},
        {"lifetime_ms": 200_000},
    ],
)
def test_malformed_put_is_not_built(changes: dict[str, Any]) -> None:
    fields: dict[str, Any] = {
        "name": "model",
        "hash": "0" * 64,
        "list": "0" * 64,
        "size": 0,
        "replicas": 1,
        "mesh": MESH,
        "target": "0" * 16,
        "op_id": new_ulid(1, bytes(10)),
        "nonce": "0" * 32,
        "now_ms": 1,
    }
    assert decode_put(build_put(**fields)).args.name == "model"
    with pytest.raises(LocalError):
        build_put(**{**fields, **changes})


@pytest.mark.parametrize(
    ("message", "code"),
    [
        (b"", "malformed"),
        (b"[]", "malformed"),
        (b"\xff", "malformed"),
        (b"{" * 10_000, "malformed"),
        (b" " * 20_000, "too_large"),
        (b'{"v": 2}', "version"),
        (b'{"v": 1, "v": 1}', "malformed"),
    ],
)
def test_other_op_as_put_is_refused_with_code(message: bytes, code: str) -> None:
    with pytest.raises(Refused) as reported:
        decode_put(message)
    assert reported.value.code == code
