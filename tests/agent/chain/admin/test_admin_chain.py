"""The admin chain of one node over its store: checkpoints on disk, records that come late, and the audit of it."""

import asyncio
import hashlib
import random
import shutil
from collections.abc import Callable
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from agent.chain import Gated, Journal
from agent.chain.admin import admin_fold, admin_record, audit_reader
from agent.chain.admin.admin_chain import AdminChain
from agent.chain.admin.admin_reader import VerifiedRecords
from agent.chain.admin.admin_record import ADMIN, OP, RESULT, result_body
from agent.chain.admin.audit_reader import AuditReader
from agent.chain.hlc import HybridClock, Stamp
from agent.chain.replication.feed_reader import FetchRequest
from agent.chain.replication.feed_store import FeedStore
from agent.chain.replication.feed_writer import Draft
from agent.chain.verify import RecordRef, RecordRun, feed_genesis_hash
from agent.protocol.ops import message as opmessage
from discovery.identity import Identity, id_text
from tests.agent.chain.admin.test_admin_fold import LATER, Made, history, lively, scratch
from tests.agent.chain.chain_records import (
    MESH,
    NODES,
    NOW_MS,
    OPS1,
    OPS2,
    STRANGER,
    access_of,
    body_of,
    event,
    fingerprint,
    mesh_op,
    node_op,
)

A, B, C, READER = NODES[:4]
FAR = 10**9
NO_RECORDS = access_of()


class Commits:
    """Nothing is committed here."""

    def __init__(self) -> None:
        self.clock = HybridClock()

    async def commit(self, *_: Any, **__: Any) -> None:
        raise AssertionError


def chain_over(
    store: FeedStore, now_ms: Callable[[], int] = lambda: LATER, access=(NO_RECORDS,), **options: Any
) -> AdminChain:
    """The last item of `access` is the current access set."""
    return AdminChain(store, Commits(), READER, lambda: access[-1], now_ms=now_ms, **options)


async def parcels_of(made: list[Made], place: Path) -> dict[bytes, list[RecordRun]]:
    """A parcel of each record, by who wrote it."""
    found = {}
    for writer in {made_by.pub: made_by for made_by, *_ in made}.values():
        store = FeedStore(place / id_text(writer.id) / "chains.db", writer, MESH)
        drafts = [
            Draft(kind, {**body, "hlc": list(stamp)}, at_ms=stamp.wall_ms)
            for by, _, stamp, body, kind in made
            if by is writer
        ]
        await store.append_all(ADMIN, drafts)
        after, found[writer.pub] = RecordRef(0, feed_genesis_hash(MESH, ADMIN, writer.pub)), []
        while after != store.head_of(ADMIN, writer.pub):
            [parcel] = store.fetch(ADMIN, [FetchRequest(writer.pub, after)], 1).runs
            found[writer.pub].append(parcel)
            [after] = store.hashes(ADMIN, writer.pub, after.id + 1, after.id + 1)
        await store.close()
    return found


@cache
def parcels(seed: int) -> dict[bytes, list[RecordRun]]:
    with TemporaryDirectory() as place:
        return asyncio.run(parcels_of(list(lively(seed)), Path(place)))


@pytest.mark.slow
@settings(max_examples=settings().max_examples // 4)
@given(seed=st.integers(0, 24), dice=st.randoms(use_true_random=False), hold=st.integers(1, 9))
def test_any_way_to_come_and_any_restart_gives_the_state_of_a_fold_from_the_beginning(
    seed: int, dice: random.Random, hold: int
) -> None:
    given_by = parcels(seed)

    async def scenario(place: Path) -> None:
        now_ms = NOW_MS
        access = [NO_RECORDS]
        events = sorted(history(seed), key=lambda each: (each.position, each.digest))

        def now() -> int:
            return now_ms

        store = FeedStore(place / "chains.db", READER, MESH)
        chain = chain_over(store, now, access, hold=hold)
        left = {writer: list(found) for writer, found in given_by.items()}
        while left:
            writer = dice.choice(sorted(left))
            some, left[writer] = left[writer][: (n := dice.randrange(1, 9))], left[writer][n:]
            left = {writer: more for writer, more in left.items() if more}
            await store.merge(ADMIN, some, durable=False)
            now_ms += dice.randrange(40_000)
            access.append(access_of(events[: 4 * len(access)]))
            chance = dice.random()
            if chance < 0.5:
                await chain.catch_up()
            elif chance < 0.7:
                chain.state()
            if chance < 0.3:
                await chain.save()
            if dice.random() < 0.3:
                chain = chain_over(store, now, access, hold=hold)
                await chain.load()
        now_ms = LATER
        access.append(access_of(events))
        state = await chain.catch_up()
        wanted, verdicts = scratch(seed)
        assert state == wanted and chain.state() == wanted
        reported = dict(verdicts)
        by_position = {each.position: reported[each.digest] for each in events}
        for each, verdict in await chain.verdicts():
            assert by_position[each.position] == verdict
        await store.close()

    with TemporaryDirectory() as place:
        asyncio.run(scenario(Path(place)))


def drains(count: int, by: Identity = A, signer: Identity = OPS1, after_ms: int = 0) -> list[Made]:
    found = []
    for n in range(1, count + 1):
        at_ms = NOW_MS + after_ms + n
        message = node_op("drain", by.id % 1000 * FAR + after_ms * 1000 + n, NODES[n % 5], at_ms)
        found.append((by, n, Stamp(at_ms, 0), body_of(message, signer), OP))
    return found


def run(scenario: Callable[[], Any]) -> None:
    asyncio.run(asyncio.wait_for(scenario(), 60))


async def filled(place: Path, made: list[Made]) -> FeedStore:
    store = FeedStore(place / "reader" / "chains.db", READER, MESH)
    for found in (await parcels_of(made, place)).values():
        await store.merge(ADMIN, found, durable=False)
    return store


@pytest.fixture
def read(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Numbers of the records that were read into events."""
    found: list[int] = []
    was = admin_record.read_event

    def counted(record: Any, *args: Any, **options: Any) -> Any:
        found.append(record.id)
        return was(record, *args, **options)

    monkeypatch.setattr(admin_record, "read_event", counted)
    return found


@pytest.mark.slow
def test_start_reads_what_came_since_the_checkpoint_and_holds_few_events(
    tmp_path: Path, read: list[int]
) -> None:
    async def scenario() -> None:
        store = await filled(tmp_path, drains(200))
        chain = chain_over(store, hold=8)
        state = await chain.load()
        assert len(read) == 200 and len(chain.fold.held_events()) < 16
        read.clear()
        again = chain_over(store, hold=8)
        assert await again.load() == state
        assert len(read) < 16 and again.last_position(fingerprint(OPS1)) == chain.last_position(
            fingerprint(OPS1)
        )
        await store.close()

    run(scenario)


def test_op_of_before_the_checkpoint_is_known_as_used(tmp_path: Path) -> None:
    async def scenario() -> None:
        made = drains(60)
        again = (B, 1, Stamp(NOW_MS + 100, 0), made[3][3], OP)
        store = await filled(tmp_path, [*made, again])
        chain = chain_over(store, hold=4)
        await chain.load()
        chain = chain_over(store, hold=4)
        await chain.load()
        assert chain.fold.count > 40
        assert [str(verdict) for _, verdict in await chain.verdicts() if verdict] == [
            "op_id_reused: an earlier command has the same id"
        ]
        event = admin_record.read_event(
            next(store.records(ADMIN, A.pub, 9)).record, b"other", C.pub, MESH, checked=True
        )
        assert event is not None
        refusal = chain.fold.refusal(event, LATER)
        assert refusal is not None and refusal.code == "op_id_reused"
        await store.close()

    run(scenario)


def test_build_that_knows_a_new_verb_folds_the_records_of_before_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        cordon = (A, 1, Stamp(NOW_MS, 0), body_of(node_op("cordon", 900, B), OPS1), OP)
        store = await filled(tmp_path, [cordon, *((by, n + 1, *rest) for by, n, *rest in drains(60))])
        with monkeypatch.context() as older:
            older.delitem(opmessage._BY_WIRE, "cordon")
            older.delitem(opmessage.VERBS, "cordon")
            chain = chain_over(store, hold=4)
            assert not (await chain.load()).desired(id_text(B.id)).cordoned and chain.fold.count > 40
        chain = chain_over(store, hold=4)
        assert (await chain.load()).desired(id_text(B.id)).cordoned
        await store.close()

    run(scenario)


@pytest.mark.parametrize(
    "what", ["altered", "of another fold", "of records that are gone", "of another past"]
)
def test_checkpoint_that_does_not_fit_is_no_checkpoint(
    tmp_path: Path, read: list[int], monkeypatch: pytest.MonkeyPatch, what: str
) -> None:
    async def scenario() -> None:
        made = drains(100)
        store = await filled(tmp_path, made)
        state = await chain_over(store, hold=8).load()
        read.clear()
        if what == "altered":
            sql = "UPDATE meta SET value = zeroblob(length(value)) WHERE key LIKE 'note admin fold%'"
            await store._jobs.run(lambda: store._file.db.execute(sql), True)
        elif what == "of another fold":
            monkeypatch.setattr(admin_fold, "FOLD_VERSION", admin_fold.FOLD_VERSION + 1)
        else:
            notes = {key: store.read_note(key) for key in (f"admin fold {n}" for n in range(8))}
            await store.close()
            shutil.rmtree(tmp_path / "reader")
            if what == "of another past":
                made[70:] = [
                    (by, n, Stamp(s.wall_ms + 1, 0), body, kind) for by, n, s, body, kind in made[70:]
                ]
            store = await filled(tmp_path / "other", made if what == "of another past" else made[:70])
            for key, value in notes.items():
                if value:
                    await store.write_note(key, value)
        chain = chain_over(store, hold=8)
        again = await chain.load()
        assert len(read) == len(store.tail(ADMIN, A.pub, FAR)) >= 70
        assert (again == state) is (what in ("altered", "of another fold"))
        await store.close()

    run(scenario)


def test_revocation_reaches_back_behind_the_checkpoint_and_a_late_record_too(tmp_path: Path) -> None:
    async def scenario() -> None:
        made = drains(60, B, OPS2) + drains(60, A, OPS1, 100)
        store = await filled(tmp_path, made)
        access = [NO_RECORDS]
        chain = chain_over(store, access=access, hold=4)
        await chain.load()
        assert chain.fold.count > 100
        args = {"fingerprint": fingerprint(OPS2), "last": [NOW_MS + 10, 0, id_text(B.id), 10]}
        cut = mesh_op("revoke_operator", args, 1, C, NOW_MS + 300)
        late = node_op("cordon", 2, NODES[4], NOW_MS + 2)
        more = [
            (C, 1, Stamp(NOW_MS + 300, 0), body_of(cut, OPS1), OP),
            (C, 2, Stamp(NOW_MS + 5, 0), body_of(late, OPS2), OP),
        ]
        access.append(access_of([event(*more[0])]))
        for parcel in (await parcels_of(more, tmp_path / "more"))[C.pub]:
            await store.merge(ADMIN, [parcel], durable=False)
            chain.state()
            await chain.catch_up()
        verdicts = [verdict and verdict.code for _, verdict in await chain.verdicts()]
        assert verdicts.count("revoked") == 50 and verdicts.count(None) == 72
        assert chain.state().desired(id_text(NODES[4].id)).cordoned
        again = chain_over(store, access=access, hold=4)
        assert await again.load() == chain.state()
        await store.close()

    run(scenario)


def test_signature_that_does_not_hold_is_void_in_every_life_of_the_process(tmp_path: Path) -> None:
    async def scenario() -> None:
        forged = body_of(node_op("drain", 1, C), OPS1) | {
            "signature": body_of(node_op("drain", 2, C), OPS1)["signature"]
        }
        store = await filled(tmp_path, [(A, 1, Stamp(NOW_MS, 0), forged, OP), *drains(3, B)])
        for _ in range(3):
            chain = chain_over(store)
            await chain.load()
            assert [v and v.code for _, v in await chain.verdicts()].count("bad_signature") == 1
            assert chain.reader.verified.contains(B.pub, 3) and not chain.reader.verified.contains(A.pub, 1)
            await chain.save()
        await store.close()

    run(scenario)


def test_what_was_checked_is_known_by_number_and_doubts_stay_few() -> None:
    checked = VerifiedRecords()
    for number in (1, 2, 5, 6):
        checked.add(b"w", number, number != 2)
    assert [n for n in range(1, 8) if checked.contains(b"w", n)] == [1, 5, 6]
    checked.add(b"w", 3, True)
    again = VerifiedRecords(checked.packed())
    assert [n for n in range(1, 8) if again.contains(b"w", n)] == [1, 3, 5, 6]
    for number in range(7, 3000):
        checked.add(b"w", number, number % 2 == 0)
    assert len(checked.packed()) < 20_000 and not any(checked.contains(b"w", n) for n in range(2, 1500))
    assert (
        VerifiedRecords(b"\x91\x92\xc4\x01w\x05").packed()
        == VerifiedRecords(b"nonsense").packed()
        == VerifiedRecords().packed()
    )


def test_audit_is_listed_once_and_read_page_by_page(tmp_path: Path, read: list[int]) -> None:
    async def scenario() -> None:
        made = drains(50)
        reported = [
            (
                NODES[n % 5],
                1,
                Stamp(NOW_MS + 1000 + n, 0),
                result_body(_op_id(made[n - 1]), "drain", "done", None),
                RESULT,
            )
            for n in (1, 2)
        ]
        store = await filled(tmp_path, [*made, *reported, *drains(3, C, STRANGER, 500)])
        journal = Journal(tmp_path / "journal.db", READER, now_ms=lambda: NOW_MS + 20)
        refused = {"op_id": None, "op": "kill", "code": "role", "reason": "no", "by": "ops3"}
        journal.append("control.refused", refused, Gated("no"))
        chain = chain_over(store, hold=8)
        clock = 0.0
        audit = AuditReader(chain, store, journal, own="node/x", me=READER.id, clock=lambda: clock)
        listed = await audit.entries()
        assert len(listed) == 54 and listed == sorted(listed, key=lambda e: e[:2])
        read.clear()
        rows, at, pages = [], 0, 0
        while at is not None:
            page = await audit.page(listed, at, lambda row: row, with_bytes=True, max_bytes=20_000)
            assert len(str(page["rows"])) < 40_000
            rows += page["rows"]
            at, pages = page["next"], pages + 1
        assert 2 < pages < 20 and len(read) <= 53 + pages
        results = [row["result"] for row in rows]
        assert (results.count("done"), results.count("accepted"), results.count("refused")) == (2, 49, 1)
        assert results.count("void") == 2 and sum(row["verified"] is True for row in rows) == 53
        assert all(row["message"] for row in rows if row["position"])
        read.clear()
        assert await audit.entries() == listed and not read
        late = (NODES[4], 1, Stamp(NOW_MS + 7, 1), body_of(node_op("cordon", 9, C, NOW_MS + 7), OPS1), OP)
        for parcel in (await parcels_of([late], tmp_path / "late"))[NODES[4].pub]:
            await store.merge(ADMIN, [parcel], durable=False)
        assert len(await audit.entries()) == 55 and len(read) >= 55
        assert [row["result"] for row in await audit.local_rows(10, lambda row: row)] == ["refused"]
        clock = 100.0
        audit.drop_idle_index()
        read.clear()
        assert len(await audit.entries()) == 55 and len(read) >= 53
        journal.close()
        await store.close()

    run(scenario)


def test_spec_that_was_replaced_unseen_says_so_in_the_audit(tmp_path: Path) -> None:
    def applied(commits: Identity, number: int, text: bytes) -> Made:
        at_ms = NOW_MS + number
        args = {"sha256": hashlib.sha256(text).hexdigest(), "base": ""}
        message = mesh_op("apply", args, number, commits, at_ms)
        return commits, 1, Stamp(at_ms, 0), body_of(message, OPS1, content=text), OP

    async def scenario() -> None:
        here, there = applied(A, 1, b"here"), applied(B, 2, b"there")
        store = await filled(tmp_path, [here, there])
        with Journal(tmp_path / "journal.db", READER) as journal:
            audit = AuditReader(chain_over(store), store, journal, own="node/x", me=READER.id)
            rows = (await audit.page(await audit.entries(), 0, lambda row: row))["rows"]
        assert [row["result"] for row in rows] == ["superseded", "accepted"]
        assert _op_id(there) in rows[0]["reason"]
        await store.close()

    run(scenario)


def _op_id(made: Made) -> str:
    return str(made[3]["op_id"])


def test_audit_finds_each_refusal_among_records_of_the_load(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(audit_reader, "SEARCHED_PER_STEP", 4)

    async def scenario() -> None:
        store = await filled(tmp_path, [])
        with Journal(tmp_path / "journal.db", READER) as journal:
            numbers = []
            for _ in range(9):
                journal.append("node.vitals", {"top": ["control.service"]})
                journal.append("node.vitals", {})
                numbers.append(journal.append("control.refused", {"op": "kill"}, Gated("no")))
            audit = AuditReader(chain_over(store), store, journal, own="node/x", me=READER.id)
            assert [entry.number for entry in await audit.entries()] == numbers
            assert len(await audit.local_rows(100, lambda row: row)) == len(numbers)
        await store.close()

    asyncio.run(scenario())


def test_audit_after_a_pause_searches_only_new_records_unless_some_were_damaged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(audit_reader, "FORGET_AFTER_S", -1)

    async def scenario() -> None:
        store = await filled(tmp_path, [])
        with Journal(tmp_path / "journal.db", READER) as journal:
            audit = AuditReader(chain_over(store), store, journal, own="node/x", me=READER.id)
            numbers, searched, rows = [], set[int](), journal.rows
            monkeypatch.setattr(
                journal, "rows", lambda a, b, *more: searched.update(range(a, b + 1)) or rows(a, b, *more)
            )
            for is_damaged in (False, False, False, True):
                journal.problems += ["journal record 1: missing"] * is_damaged
                load = journal.append("node.vitals", {"top": ["control.service"]})
                numbers.append(journal.append("control.refused", {"op": "kill"}, Gated("no")))
                audit.drop_idle_index()
                searched.clear()
                assert [entry.number for entry in await audit.entries()] == numbers
                assert len(await audit.local_rows(100, lambda row: row)) == len(numbers)
                assert searched == ({*range(1, numbers[-1] + 1)} if is_damaged else {load, *numbers})
        await store.close()

    asyncio.run(scenario())


def test_local_rows_that_exceed_a_frame_are_the_newest_ones(tmp_path: Path) -> None:
    async def scenario() -> list[int]:
        store = await filled(tmp_path, [])
        with Journal(tmp_path / "journal.db", READER) as journal:
            for number in range(60):
                body = {"op": "run", "op_id": str(number), "command": "x" * 4000}
                journal.append("control.op", body, at_ms=NOW_MS + number)
            journal.append("control.op", {"op": "drain", "op_id": "99"}, at_ms=NOW_MS + 99)
            audit = AuditReader(chain_over(store), store, journal, own="node/x", me=READER.id)
            rows = await audit.local_rows(100, lambda row: row)
        await store.close()
        return [int(row["op_id"]) for row in rows]

    numbers = asyncio.run(scenario())
    assert 0 < len(numbers) < 60
    assert numbers == list(range(60 - len(numbers), 60))


def test_listed_op_becomes_void_when_a_revocation_reaches_back(tmp_path: Path) -> None:
    args = {"fingerprint": fingerprint(OPS2), "last": [0, 0, "0" * 16, 0]}
    revocation = (C, 1, Stamp(NOW_MS + 9, 0), body_of(mesh_op("revoke_operator", args, 1, C), OPS1), OP)

    async def scenario() -> None:
        store = await filled(tmp_path, drains(1, B, OPS2))
        with Journal(tmp_path / "journal.db", READER) as journal:
            access = [NO_RECORDS]
            audit = AuditReader(chain_over(store, access=access), store, journal, own="node/x", me=READER.id)
            assert (await audit.entries())[0].verdict is None
            access.append(access_of([event(*revocation)]))
            await store.merge(ADMIN, (await parcels_of([revocation], tmp_path))[C.pub], durable=False)
            assert (await audit.entries())[0].verdict.code == "revoked"
        await store.close()

    run(scenario)
