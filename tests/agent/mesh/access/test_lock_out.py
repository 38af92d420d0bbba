"""The nodes that a host admits before, during and after a lock-out."""

import asyncio
from unittest.mock import Mock

import pytest

from agent.chain.admin.admin_state import AdminState, LockOut
from agent.mesh.access.lock_out import LockOutGuard
from discovery.identity import id_text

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
