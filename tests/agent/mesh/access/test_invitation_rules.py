"""An invitation works only while its author is an admin."""

from types import SimpleNamespace

import pytest

from agent.chain.admin.admin_state import AdminState, parse_grant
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
    rules = InvitationRules(authority, lambda: ring, is_locking_out=lambda: False)
    invitation = Invitation(bytes(32), 0, 1, "ops", author=blob_of(KEY), mesh_key=rules.current_key())
    assert rules.withdrawal_reason(invitation) == (
        None if works else "the key that issued it is no longer an admin"
    )


FIRST_RING = Ring(mesh="lab", generation=0, primary=MESH_KEY)
SWITCHED_RING = Ring(mesh="lab", generation=2, primary=b"n" * 32, old=(OldKey(MESH_KEY, 1000),))
SETTLED_RING = Ring(mesh="lab", generation=2, primary=b"n" * 32)


@pytest.mark.parametrize(
    ("ring", "is_locking_out", "reason"),
    [
        (FIRST_RING, True, "locked out"),
        (SWITCHED_RING, False, "works"),
        (SETTLED_RING, False, "mesh key was replaced"),
    ],
)
def test_invitation_ends_with_a_lock_out_or_its_mesh_key(ring, is_locking_out, reason):
    authority = SimpleNamespace(authorize_replicated=lambda author, now_ms: SimpleNamespace(role="admin"))
    rules = InvitationRules(authority, lambda: ring, lambda: is_locking_out)
    invitation = Invitation(bytes(32), 100, 200, "ops", blob_of(KEY), key_checksum(MESH_KEY))
    assert reason in (rules.withdrawal_reason(invitation) or "works")
