"""Tests which keys and nodes `--stolen` ends, and that a thief's claims can't change that in the thief's favour."""

from dataclasses import replace

import pytest

from agent.chain.admin.access_state import AccessState
from agent.chain.admin.admin_state import Revocation
from agent.chain.admin.membership import Membership
from agent.chain.hlc import Position
from agent.protocol.lists.nodes import ListedNode
from agent.protocol.lists.operators import ADDED, ListedOperator
from tui.exit_codes import Fail
from tui.ops.revocation import find_key
from tui.ops.theft_plan import MeshView, OwnMachine, Theft, keeping_earlier_keys, keys_stored_on, plan_theft

THEFT_MS = 2_000
MACHINE = OwnMachine(signer={"bob"})
KEYS = [
    ListedOperator(fingerprint="ann", comment="ann@web-2.example.com", role="admin"),
    ListedOperator(fingerprint="bob", comment="bob", role="admin", at_ms=1_000, granted_by=["ann"]),
    ListedOperator(fingerprint="old", comment="old", role="operate", at_ms=1_000, granted_by=["ann"]),
    ListedOperator(fingerprint="new", comment="new", role="admin", at_ms=3_000, granted_by=["ann"]),
]
NODES = {
    # name: (state, kind, first reported key, admitting key, time of the admission)
    "web-1": ("alive", "compute", "root-1", "ann", 1_000),
    "web-2": ("alive", "compute", "root-2", "ann", 1_000),
    "off": ("dead", "compute", "root-3", "ann", 1_000),
    "recent": ("alive", "compute", "root-4", "new", 3_000),
    "anns-console": (None, "console", "ann", "ann", 1_000),
    "bobs-console": (None, "console", "bob", "bob", 1_000),
    "never-seen": (None, "compute", None, "ann", 1_000),
}


def mesh() -> MeshView:
    access = AccessState()
    nodes = []
    first_keys = {}
    for name, (state, kind, first_key, admin, at_ms) in NODES.items():
        access.members[name] = Membership(b"", name, True, op_id=name, keys=(admin,), at_ms=at_ms)
        if state:
            nodes.append(ListedNode.decode({"id": name, "name": name, "state": state, "kind": kind}))
        if first_key:
            first_keys[name] = first_key
    return MeshView(nodes, KEYS, access, claimed_keys=first_keys, first_keys=first_keys)


def outcome(theft: Theft, view: MeshView, machine: OwnMachine = MACHINE) -> tuple[set[str], set[str]]:
    """Returns the keys that are revoked, and the nodes that are removed besides the stolen hosts."""
    plan = plan_theft(keeping_earlier_keys(theft, view), view, machine, 9_000)
    return {key.fingerprint for key in plan.revoke}, {node.name for node in plan.left_out}


def test_admins_key_ends_its_grants_and_every_node_that_may_be_the_thiefs():
    keys, nodes = outcome(Theft(frozenset({"ann"})), mesh())
    assert keys == {"ann", "old", "new"}
    assert nodes == {"off", "anns-console", "never-seen"}


def test_since_keeps_earlier_grants_and_removes_later_admissions():
    keys, nodes = outcome(Theft(frozenset({"ann"}), since_ms=THEFT_MS), mesh())
    assert keys == {"ann", "new"}
    assert nodes == {"off", "anns-console", "never-seen", "recent"}


def test_since_ignores_the_date_of_a_record_that_arrived_later():
    view = replace(mesh(), stored_ms={"old": THEFT_MS, "web-2": THEFT_MS})
    keys, nodes = outcome(Theft(frozenset({"ann"}), since_ms=THEFT_MS), view)
    assert "old" in keys
    assert "web-2" in nodes


def test_offline_host_stays_unless_an_admins_key_was_stolen():
    assert outcome(Theft(frozenset({"old"})), mesh()) == ({"old"}, {"never-seen"})


def test_host_that_only_the_agent_cannot_reach_stays():
    _, nodes = outcome(Theft(frozenset({"ann"})), replace(mesh(), responding={"off"}))
    assert "off" not in nodes


def test_nodes_of_a_restored_backup_are_removed():
    restored = replace(MACHINE, stored_nodes={"bobs-console", "web-2"}, is_stolen=True)
    _, nodes = outcome(Theft(frozenset({"old"})), mesh(), restored)
    assert {"bobs-console", "web-2"} <= nodes


def test_repeat_spares_a_node_that_was_admitted_after_the_lock_out():
    view = mesh()
    revoked_at = Position(4_000, 0, 0, 0)
    view.access.cuts["ann"] = Revocation("ann", revoked_at, "bob", None, revoked_at)
    view.access.members["off"] = Membership(b"", "off", True, op_id="again", keys=("bob",), at_ms=5_000)
    _, nodes = outcome(Theft(frozenset({"ann"})), view)
    assert "off" not in nodes


@pytest.mark.parametrize(
    ("claim", "is_certain"), [("root-2", True), ("", True), ("other", True), ("bob", False)]
)
def test_stolen_host_can_neither_hide_its_key_nor_name_anothers(claim, is_certain):
    view = replace(mesh(), claimed_keys={"web-2": claim})
    assert keys_stored_on("web-2", view) == ({"root-2"}, is_certain)


def test_host_that_hides_the_stolen_key_is_removed():
    view = mesh()
    view = replace(view, first_keys={**view.first_keys, "web-2": "ann"}, claimed_keys={"web-2": ""})
    assert "web-2" in outcome(Theft(frozenset({"ann"})), view)[1]


def test_hosts_row_cannot_pass_its_key_off_as_revoked():
    row = ListedOperator(fingerprint="root-2", node="web-2", node_id="web-2", revoked={"by": "bob"})
    keys, _ = outcome(Theft(frozenset({"root-2"}), {"web-2": "web-2"}), replace(mesh(), keys=[*KEYS, row]))
    assert keys == {"root-2"}


def test_hosts_row_cannot_give_an_operators_key_another_name():
    row = ListedOperator(fingerprint="bob", comment="root@web-2", node="web-2", source=ADDED)
    with pytest.raises(Fail, match="no such key"):
        find_key([*KEYS, row], "root@web-2", "revoke")


def test_name_of_a_revoked_key_does_not_select_its_replacement_as_stolen():
    keys = [*KEYS, ListedOperator(fingerprint="lost", comment="bob", revoked={"by": "ann"})]
    assert find_key(keys, "bob", "revoke").fingerprint == "bob"
    with pytest.raises(Fail, match=r"bob, lost \(revoked\)"):
        find_key(keys, "bob", "revoke", may_be_revoked=True)
