"""Ops that the fold would count, but that the current time, members or spec forbid."""

import hashlib
from types import SimpleNamespace
from unittest.mock import Mock, call

import pytest

from agent.chain.admin.admin_state import AdminState, Desired, Ended, Spec, genesis_roster
from agent.chain.admin.secrets import Contact
from agent.chain.hlc import BEGINNING
from agent.core.ops.exec_args import Confirm
from agent.core.ops.message import decode_op
from agent.core.restrictions import Effect
from agent.programs.build_support import BuildSupport
from agent.programs.commit_checks import CommitChecks
from discovery.identity import id_text
from tests.agent.chain.chain_records import (
    GENESIS,
    NODES,
    OPS1,
    OPS2,
    STRANGER,
    fingerprint,
    line,
    mesh_op,
    ulid,
)
from tests.refusals import refusal_code

OWN, PRESENT, AWAY = 1, 2, 3
EXPIRED = 'expiry-time="20200101Z",'
CONFIRM = {"id": "k3f9", "within_ms": 60_000}
SPEC = b"daemon = []"
ROUTE = b'[[route]]\nto = ["%s"]\n'
ALERT = b'[[alert]]\nname = "down"\nwhen = "fleet state:dead"\nto = ["%s"]\n'
CONTACTS = {
    "phone": Contact("", "ops1", 1, (), "ntfy", True),
    "outside": Contact("", "ops1", 1, (), "https", False, 5000),
}


def spec_of(content, **fields):
    return Spec(ulid(1), hashlib.sha256(content).hexdigest(), "ops1", BEGINNING, 100, **fields)


class Node:
    """`check` and `apply` return the code of a refusal, or None."""

    def __init__(self, content=b"", **state):
        self.state = AdminState(**state)
        self.builds = Mock(spec=BuildSupport)
        swim = SimpleNamespace(
            local=SimpleNamespace(id=OWN, record=SimpleNamespace(mesh="alpha")), present={PRESENT}
        )
        admin = SimpleNamespace(state=lambda: self.state, spec_bytes=lambda spec: content)
        trial = SimpleNamespace(running=self.state.spec, left_ms=1000, hosts={"a": "web-1", "b": "web-2"})
        self.checks = CommitChecks(swim, self.builds, admin, trial)

    def check(self, verb, content=None, **args):
        op = decode_op(mesh_op(verb, args, 2, NODES[0]))
        return refusal_code(self.checks.check, op, "signer", content, self.state.spec)

    def apply(self, content, **args):
        return self.check("apply", content, sha256=hashlib.sha256(content).hexdigest(), **args)


@pytest.mark.parametrize(
    ("other", "revoked", "code"),
    [
        (line(OPS2, "ops2"), [], None),
        (line(OPS2, "ops2"), [fingerprint(OPS2)], "last_admin"),
        (EXPIRED + line(OPS2, "ops2"), [], "last_admin"),
        (line(OPS2, "ops2", "operate"), [], "last_admin"),
    ],
    ids=["admin", "revoked", "expired", "operator"],
)
def test_admin_is_revoked_or_demoted_only_if_another_one_can_act(other, revoked, code):
    node = Node(roster=genesis_roster([line(OPS1, "ops1"), other]), cuts=dict.fromkeys(revoked))
    assert node.check("revoke_operator", fingerprint=fingerprint(OPS1)) == code
    assert node.check("grant_operator", line=line(OPS1, "ops1", "operate")) == code
    assert node.check("grant_operator", line=line(OPS1, "renamed")) is None


def test_expired_or_revoked_key_is_not_granted():
    node = Node(roster=genesis_roster(GENESIS), cuts={fingerprint(STRANGER): None})
    assert node.check("grant_operator", line=EXPIRED + line(OPS2, "ops2")) == "bad_line"
    assert node.check("grant_operator", line=line(STRANGER, "new")) == "revoked_key"


def test_running_node_is_not_forgotten():
    codes = [
        Node().check("forget", node=id_text(node), name="web", incarnation=1) for node in (OWN, PRESENT, AWAY)
    ]
    assert codes == ["alive", "alive", None]


def test_op_is_checked_against_the_limits_and_versions_of_the_hosts_it_concerns():
    node = Node(roster=genesis_roster(GENESIS))
    node.check("order", node=id_text(AWAY), name="web", op="drain", within_ms=1)
    node.check("job", batches=[[id_text(OWN)], [id_text(PRESENT)]], until_ms=1)
    node.check("grant_operator", line=line(OPS2, "ops2", "append"))
    node.apply(SPEC, confirm=CONFIRM)
    expected = [
        call.require_orders_support(AWAY),
        call.require_node_allows(AWAY, "operate", "drain"),
        call.require_node_allows(OWN, "admin", "a job", Effect.RUN_PROGRAMS),
        call.require_node_allows(PRESENT, "admin", "a job", Effect.RUN_PROGRAMS),
        call.require_append_role_support(instead=True),
        call.require_rollback_support(),
        call.require_spec_readable(SPEC),
        call.require_certificate_support("signer"),
    ]
    node.builds.assert_has_calls(expected, any_order=True)
    node.builds.require_spec_compatible.assert_called_once()


def test_spec_that_was_compared_with_another_than_the_active_one_is_refused():
    node = Node(spec=spec_of(b""))
    assert [node.apply(SPEC, base=base) for base in (None, ulid(1), ulid(9), "")] == [
        None,
        None,
        "superseded",
        "superseded",
    ]


def test_unconfirmed_spec_admits_only_its_confirmation_which_needs_the_remaining_hosts():
    ended = {"a": Desired(ended=Ended(99)), "b": Desired(ended=Ended(100))}
    node = Node(spec=spec_of(SPEC, confirm=Confirm(**CONFIRM)), nodes=ended)
    assert node.apply(SPEC + b"# other", base=ulid(1)) == "unconfirmed"
    assert node.apply(SPEC, base=ulid(1), confirm=CONFIRM) == "unconfirmed"
    assert node.apply(SPEC) == "unconfirmed"
    assert node.apply(SPEC, base=ulid(1)) is None
    node.builds.require_trial_active.assert_awaited_once_with("k3f9", {"a": "web-1"})


@pytest.mark.parametrize(
    ("content", "code"),
    [
        (b"[[", "bad_spec"),
        (b"# \xff", "bad_spec"),
        (ALERT % b"phone", None),
        (ALERT % b"outside", "bad_spec"),
        (ROUTE % b"phone", None),
        (ROUTE % b"outside", "bad_spec"),
        (ROUTE % b"unknown", "bad_spec"),
        (ROUTE % b"removed" + b"# edited", None),
        (ROUTE % b"earlier", None),
    ],
)
def test_spec_must_be_valid_and_may_newly_name_only_contacts_that_get_notifications(content, code):
    active = ROUTE % b"removed"
    node = Node(active, spec=spec_of(active), specs=(spec_of(ROUTE % b"earlier"),), contacts=CONTACTS)
    assert node.apply(content) == code
