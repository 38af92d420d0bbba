"""Tests changes of access that a disk refuses. `tests/fleet/test_access_on_full_disk.py` uses real disks."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock

import pytest

from agent.chain.admin.admin_record import ADMIN, OP
from agent.chain.admin.admin_state import AdminState, genesis_roster
from agent.chain.admin.unstored_access import UnstoredAccess
from agent.chain.hlc import Stamp
from agent.chain.replication.feed_store import FeedStore
from tests.agent.chain.chain_records import (
    MESH,
    NOW_MS,
    OPS1,
    OPS2,
    STRANGER,
    body_of,
    fingerprint,
    line,
    mesh_op,
)
from tests.agent.chain.test_admin_chain import READER, A, chain_over, parcels_of

REVOKE_OPS2 = ("revoke_operator", {"fingerprint": fingerprint(OPS2)})


def grant_stranger(role: str):
    return "grant_operator", {"line": line(STRANGER, "new", role)}


@pytest.mark.parametrize(
    ("signed", "uses_reserve", "is_revoked"),
    [
        ([(OPS1, REVOKE_OPS2)], True, True),
        ([(STRANGER, REVOKE_OPS2)], False, False),
        ([(STRANGER, grant_stranger("admin")), (STRANGER, REVOKE_OPS2)], False, False),
        ([(OPS1, grant_stranger("operate")), (STRANGER, REVOKE_OPS2)], True, False),
        ([(OPS2, grant_stranger("admin")), (STRANGER, REVOKE_OPS2)], True, True),
    ],
)
def test_only_an_admins_revocation_applies_before_it_is_stored(tmp_path, signed, uses_reserve, is_revoked):
    made = [
        (A, number, Stamp(NOW_MS, number), body_of(mesh_op(*op, number, A), signer), OP)
        for number, (signer, op) in enumerate(signed, 1)
    ]

    async def scenario():
        runs = (await parcels_of(made, tmp_path))[A.pub]
        store = FeedStore(tmp_path / "chains.db", READER, MESH)
        chain = chain_over(store)
        unstored = UnstoredAccess(store, MESH, chain.state, lambda: asyncio.sleep(0, True))
        try:
            assert await unstored.handle_refusal(ADMIN, runs) == uses_reserve
            assert (fingerprint(OPS2) in unstored.state().cuts) == is_revoked

            await store.merge(ADMIN, runs, durable=False)

            assert unstored.state() == chain.state()
            assert not await unstored.handle_refusal(ADMIN, runs), "stored records need no space"
        finally:
            await store.close()

    asyncio.run(scenario())


def test_lock_out_gets_the_reserve_only_from_a_current_admin_and_other_commands_never(tmp_path):
    ops = [
        ("lock_out", {"hosts": ["0" * 16]}),
        ("finish_lock_out", {"lock_out": "0" * 26, "generation": 2}),
        ("cordon", {}),
    ]
    made = [
        (A, number, Stamp(NOW_MS, number), body_of(mesh_op(*op, number, A), OPS1), OP)
        for number, op in enumerate(ops, 1)
    ]
    runs = asyncio.run(parcels_of(made, tmp_path))[A.pub]
    empty_store = Mock(head_of=Mock(return_value=Mock(id=0)))

    async def uses_reserve(role, cuts, chain=ADMIN):
        state = AdminState(roster=genesis_roster(line(OPS1, "ops1", role)), cuts=cuts)
        unstored = UnstoredAccess(empty_store, MESH, lambda: state, lambda: asyncio.sleep(0, True))
        return [await unstored.handle_refusal(chain, [run]) for run in runs]

    assert asyncio.run(uses_reserve("admin", {})) == [True, True, False]
    assert not any(asyncio.run(uses_reserve("operate", {})))
    assert not any(asyncio.run(uses_reserve("admin", {fingerprint(OPS1): Mock()})))
    assert not any(asyncio.run(uses_reserve("admin", {}, "notes")))
