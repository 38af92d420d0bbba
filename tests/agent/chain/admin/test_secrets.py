"""Tests how the admin chain folds the ops on secrets and contacts."""

from typing import Any

from agent.chain.admin.admin_fold import AdminFold
from agent.chain.admin.admin_state import AdminState
from agent.chain.hlc import Stamp
from agent.protocol.ops.secret_args import CONTACTS_MAX
from tests.agent.chain.chain_records import (
    GENESIS,
    NODES,
    NOW_MS,
    OPS1,
    access_of,
    body_of,
    event,
    fingerprint,
    mesh_op,
)


def folded(*ops: tuple[str, dict[str, Any]]) -> tuple[AdminState, list[str | None]]:
    """Returns the state after these ops, one a millisecond, and the code of each that is void."""
    fold = AdminFold(GENESIS, access_of().state)
    for number, (verb, args) in enumerate(ops, 1):
        body = body_of(mesh_op(verb, args, number, NODES[0]), OPS1)
        fold.add([event(NODES[0], number, Stamp(NOW_MS + number, 0), body)])
    return fold.advance(), [why and why.code for _, why in fold.verdicts()]


def add(name: str, digit: str = "a", **more: Any) -> tuple[str, dict[str, Any]]:
    return "add_contact", {"name": name, "sha256": digit * 64, "service": "ntfy", **more}


def test_secret_and_contact_of_one_name_are_replaced_and_removed_apart() -> None:
    state, codes = folded(
        ("set_secret", {"name": "db", "sha256": "c" * 64}),
        add("db"),
        add("db", "b"),
        ("remove_secret", {"name": "db"}),
        ("remove_secret", {"name": "db"}),
    )
    assert codes == [None, None, None, None, "unknown"] and state.secrets == {}
    assert (state.contacts["db"].sha256, state.contacts["db"].keys) == ("b" * 64, (fingerprint(OPS1),))


def test_mesh_has_contacts_from_the_first_that_gets_messages_until_the_last_is_removed() -> None:
    ops = [
        add("outside", ping_ms=5000),
        add("phone"),
        add("phone", "b"),
        ("remove_contact", {"name": "phone"}),
    ]
    since = [folded(*ops[:count])[0].contacts_since_ms for count in range(1, 5)]
    assert since == [None, NOW_MS + 2, NOW_MS + 2, None]
    assert not folded(*ops)[0].contacts["outside"].builtin


def test_contact_past_the_limit_is_void_but_one_can_still_be_replaced() -> None:
    state, codes = folded(*(add(f"c{number}") for number in range(CONTACTS_MAX + 1)), add("c0", "b"))
    assert codes[-3:] == [None, "too_many", None] and len(state.contacts) == CONTACTS_MAX


def test_secret_past_the_limit_is_void_but_one_can_still_be_replaced(monkeypatch) -> None:
    monkeypatch.setattr("agent.chain.admin.secrets.SECRETS_MAX", 2)
    state, codes = folded(*(("set_secret", {"name": name, "sha256": "c" * 64}) for name in "abca"))
    assert codes == [None, None, "too_many", None]
    assert state.secrets["b"].keys == (fingerprint(OPS1),)


def test_contact_keeps_its_report_and_its_choice_of_built_in_alerts() -> None:
    state, _ = folded(add("mail", builtin=False, report={"schedule": "0 8 * * 1", "timezone": "UTC"}))
    contact = state.contacts["mail"]
    assert (contact.builtin, contact.report.schedule) == (False, "0 8 * * 1")
