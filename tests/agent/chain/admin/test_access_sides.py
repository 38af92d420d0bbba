"""Tests that the order in which hosts answer doesn't decide whose access records this machine stores."""

from itertools import permutations

import pytest

from agent.chain.admin.access_record import signed_record
from agent.chain.admin.access_set import AccessSet
from agent.chain.admin.access_sides import merge_sides
from discovery.errors import Refused
from discovery.identity import Identity
from discovery.sshkey import pub_fingerprint

OWNER, THIEF, COLLEAGUE = (Identity.generate() for _ in range(3))
GENESIS = "".join(
    f'environment="QD_ROLE=admin" {key.pub_openssh("admin")}\n' for key in (OWNER, THIEF, COLLEAGUE)
)
HONEST_HOST = "1" * 16
STOLEN_HOST = "2" * 16


def side(signer: Identity, *, revokes: Identity | None = None, removes: str | None = None) -> AccessSet:
    ops = []
    if revokes:
        ops.append(("revoke_operator", {"fingerprint": pub_fingerprint(revokes.pub), "last": None}))
    if removes:
        ops.append(("remove", {"nodes": [removes]}))
    records = [signed_record(signer, verb, "lab", args, 1_800_000_000_000) for verb, args in ops]
    merge = AccessSet("lab", GENESIS).merged(records)
    assert not merge.refused
    return merge.access


def in_every_order(*sides: AccessSet) -> list[dict[str, AccessSet]]:
    return [dict(zip("abc", order, strict=False)) for order in permutations(sides)]


def test_removal_by_a_key_that_another_host_knows_as_revoked_is_not_stored():
    honest = side(OWNER, revokes=THIEF, removes=STOLEN_HOST)
    for sides in in_every_order(honest, side(THIEF, removes=HONEST_HOST), side(OWNER)):
        assert set(merge_sides(sides).state.removed) == {STOLEN_HOST}


def test_changes_of_different_admins_add_up():
    for sides in in_every_order(side(OWNER, revokes=THIEF), side(COLLEAGUE, removes=STOLEN_HOST)):
        state = merge_sides(sides).state
        assert (set(state.cuts), set(state.removed)) == ({pub_fingerprint(THIEF.pub)}, {STOLEN_HOST})


def test_mutual_revocations_are_refused_whatever_the_majority():
    thiefs = side(THIEF, revokes=OWNER)
    for sides in in_every_order(side(OWNER, revokes=THIEF), thiefs, thiefs):
        with pytest.raises(Refused, match="--via HOST") as refusal:
            merge_sides(sides)
        assert refusal.value.code == "unverified"
