"""The nodes that a host admits before, during and after a lock-out."""

import asyncio
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from agent.chain.admin.admin_state import AdminState, LockOut
from agent.core.api.admission import LockOutStatus
from agent.mesh.access.lock_out import LATE_LINKS_S, LockOutGuard
from discovery.identity import id_text
from tests.refusals import refusal_code

OWN, REMAINING, STOLEN, UNLISTED = NODES = (1, 2, 3, 4)
HOSTS = frozenset({id_text(OWN), id_text(REMAINING)})


@pytest.mark.parametrize(
    ("lock_out", "has_retired_old_keys", "admitted"),
    [
        (LockOut("op", HOSTS), False, {OWN, REMAINING}),
        (LockOut("op", HOSTS), True, {OWN, REMAINING}),
        (LockOut("op", HOSTS, generation=3), False, {OWN, REMAINING}),
        (LockOut("op", HOSTS, generation=3), True, {OWN, REMAINING, UNLISTED}),
        (LockOut("op", HOSTS - {id_text(OWN)}), False, {OWN, REMAINING, UNLISTED}),
    ],
    ids=["begun", "begun after a rotation", "old key still valid", "finished", "this host was offline"],
)
def test_stolen_node_is_never_admitted_and_others_wait_for_the_new_key(
    lock_out, has_retired_old_keys, admitted
):
    pool = Mock()
    pool.swim.local.id = OWN
    pool.swim.members = dict.fromkeys(NODES[1:])
    keys = Mock(has_retired_keys_before=lambda generation: has_retired_old_keys)
    guard = LockOutGuard(pool, keys, router=Mock(), fanout=Mock())
    assert all(map(guard.admits, NODES))

    async def lock():
        guard.admin_changed(AdminState(lock_out=lock_out, stolen=frozenset({id_text(STOLEN)})))

    asyncio.run(lock())
    assert set(filter(guard.admits, NODES)) == admitted
    assert {call.args[0] for call in pool.swim.expel.call_args_list} == set(NODES) - admitted


def test_expelled_node_loses_its_open_and_late_links_until_it_joins_again():
    pool = Mock()
    pool.swim.local.id = OWN
    members = pool.swim.members = dict.fromkeys((REMAINING, STOLEN))
    pool.swim.expel = lambda node, now: members.pop(node)
    aborted = []
    router = Mock(abort_member_links=lambda is_selected: aborted.append(set(filter(is_selected, NODES))))
    guard = LockOutGuard(pool, Mock(), router, Mock())

    async def scenario():
        guard.admin_changed(AdminState(stolen=frozenset({id_text(STOLEN)})))
        assert aborted == [{STOLEN}]
        await asyncio.sleep(LATE_LINKS_S + 1)
        assert aborted == [{STOLEN}, {STOLEN}]
        guard.expel_all()
        assert guard.is_expelled(REMAINING)
        members[REMAINING] = None
        assert not guard.is_expelled(REMAINING)

    asyncio.run(scenario())


def test_stolen_node_that_left_before_the_lock_out_counts_as_expelled():
    pool = Mock(swim=Mock(local=Mock(id=OWN), members={}))
    guard = LockOutGuard(pool, Mock(), Mock(), Mock())

    async def lock():
        guard.admin_changed(AdminState(stolen=frozenset({id_text(STOLEN)})))

    asyncio.run(lock())
    assert guard.is_expelled(STOLEN)


def finish_lock_out(*, statuses=(("op", 2),), op_id="op", own_generation=2, is_present=True):
    """Waits for the remaining host, which reports these statuses in turn, before a key of generation 4 is sent."""
    member = Mock(id=REMAINING)
    member.record.name = "web-2"
    pool = Mock()
    pool.swim = Mock(local=Mock(id=OWN), members={}, present={REMAINING: member} if is_present else {})
    pending = [LockOutStatus(*status) for status in statuses]

    async def ask(members, *request):
        return SimpleNamespace(received=[(member, pending.pop(0)) for member in members if pending])

    fanout = SimpleNamespace(call_all=ask, inventory=SimpleNamespace(last_name=lambda node: "web-2"))
    guard = LockOutGuard(pool, Mock(ring=Mock(generation=own_generation)), Mock(), fanout)

    async def scenario():
        guard.admin_changed(AdminState(lock_out=LockOut("op", HOSTS)))
        await guard.wait_until_confirmed(op_id, 4)

    return refusal_code(scenario)


@pytest.mark.parametrize(
    ("case", "code"),
    [
        ({}, None),
        ({"statuses": [(None, 2), ("op", 2)]}, None),
        ({"statuses": []}, "no_answer"),
        ({"statuses": [("earlier", 2)]}, "no_answer"),
        ({"is_present": False}, "no_answer"),
        ({"op_id": "earlier"}, "superseded"),
        ({"statuses": [("op", 3)]}, "superseded"),
        ({"own_generation": 3}, "superseded"),
    ],
)
def test_new_key_is_sent_only_after_every_remaining_host_enforces_the_lock_out(case, code):
    assert finish_lock_out(**case) == code
