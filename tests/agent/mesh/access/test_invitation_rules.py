"""An invitation works only while its author is an admin."""

from types import SimpleNamespace

import pytest

from agent.chain.admin.admin_state import AdminState, Revocation, parse_grant
from agent.chain.hlc import BEGINNING, Position
from agent.core.ops.operators_file import Operators
from agent.mesh.access.authority import Authority
from agent.mesh.access.invitation_rules import InvitationRules
from agent.mesh.admission.invitations import Invitation, key_checksum
from agent.mesh.admission.keyring import OldKey, Ring
from discovery.sshkey import blob_of
from tests.agent.core.ops.operator_keys import KEY

MESH_KEY = bytes(32)


@pytest.mark.parametrize(
    ("options", "works"),
    [
        ('environment="QD_ROLE=admin"', True),
        ('environment="QD_ROLE=admin",from="192.0.2.1"', True),
        ('environment="QD_ROLE=admin",expiry-time="20200101Z"', False),
        ('environment="QD_ROLE=operate"', False),
        ('environment="QD_ROLE=observe"', False),
    ],
)
def test_invitation_follows_the_current_role_of_its_author(tmp_path, options, works):
    grant, _ = parse_grant(f"{options} {KEY}")
    state = AdminState(roster={grant.fingerprint: grant})
    authority = Authority(Operators(tmp_path / "authorized_operators"), lambda: state)
    ring = SimpleNamespace(primary=MESH_KEY, secrets=lambda: [MESH_KEY])
    rules = InvitationRules(authority, lambda: state, lambda: ring, is_locking_out=lambda: False)
    invitation = Invitation(bytes(32), 0, 1, "ops", author=blob_of(KEY), mesh_key=rules.current_key())
    assert rules.withdrawal_reason(invitation) == (
        None if works else "the key that issued it is no longer an admin"
    )


FIRST_RING = Ring(mesh="lab", generation=0, primary=MESH_KEY)
SWITCHED_RING = Ring(mesh="lab", generation=2, primary=b"n" * 32, old=(OldKey(MESH_KEY, 1000),))
SETTLED_RING = Ring(mesh="lab", generation=2, primary=b"n" * 32)


@pytest.mark.parametrize(
    ("ring", "names_key", "revoked_ms", "is_locking_out", "reason"),
    [
        (FIRST_RING, True, 99, True, "locked out"),
        (SWITCHED_RING, True, 99, False, "works"),
        (SETTLED_RING, True, 99, False, "mesh key was replaced"),
        (FIRST_RING, False, 99, False, "works"),
        (SWITCHED_RING, False, 99, False, "mesh key was replaced"),
        (FIRST_RING, False, 100, False, "no longer an admin"),
    ],
)
def test_invitation_without_an_author_ends_with_a_lock_out_its_mesh_key_or_a_later_revocation(
    ring, names_key, revoked_ms, is_locking_out, reason
):
    cuts = {
        key: Revocation(key, BEGINNING, "ops", None, Position(ms, 0, 0, 0))
        for key, ms in (("a", 1), ("b", revoked_ms))
    }
    rules = InvitationRules(None, lambda: AdminState(cuts=cuts), lambda: ring, lambda: is_locking_out)
    invitation = Invitation(
        bytes(32), 100, 200, "ops", mesh_key=key_checksum(MESH_KEY) if names_key else None
    )
    assert reason in (rules.withdrawal_reason(invitation) or "works")
