"""Tests what `qd chains` says of chains, from what three live nodes keep."""

from agent.rpc.admin.audit_methods import mesh_rows, with_size

ONE = "node/0000000000000001"
GONE = "node/0000000000000009"
KEPT = {
    1: [("admin", 900, 9, 0), (ONE, None, 5, 0), (GONE, 70, 7, 2)],
    2: [("admin", 800, 8, 1), (ONE, 50, 5, 0), ("orders", 20, 2, 0)],
    3: [("orders", 30, 3, 1)],
}


def test_chains_of_mesh_are_shown_with_holders_that_are_missing_too() -> None:
    admin, one, gone = mesh_rows(KEPT, "alpha", lambda node: f"n{node}", KEPT.keys())
    assert (admin["name"], admin["held"], admin["desired"], admin["missing"]) == ("admin", 2, 3, 1)
    assert (one["name"], one["leader"], one["holders"], one["desired"]) == ("node/n1", "n1", ["n1", "n2"], 3)
    assert (gone["name"], gone["leader"], gone["size"], gone["desired"]) == ("node/n9", None, 70, 3)


def test_chain_of_user_gets_size_of_its_most_complete_replica() -> None:
    row = with_size({"name": "orders", "kind": "chain"}, KEPT)
    assert (row["size"], row["records"], row["missing"]) == (30, 3, 1)
    assert with_size({"name": "orders", "kind": "artifact"}, KEPT) == {"name": "orders", "kind": "artifact"}
