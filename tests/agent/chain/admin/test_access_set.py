"""The access set: who may add to it, and what its records mean."""

import random

import pytest

from agent.chain.admin.access_record import AccessRecord, signed_record
from agent.chain.admin.access_set import AccessSet, Offer
from agent.chain.admin.membership import InheritedMember
from agent.protocol.ops.access_args import KNOWN_MAX, known_records
from agent.protocol.ops.message import decode_op
from discovery.identity import Identity, id_text
from tests.agent.chain.chain_records import (
    MESH,
    NODES,
    NOW_MS,
    OPS1,
    OPS2,
    STRANGER,
    access_of,
    fingerprint,
    line,
)

A, B, C, TOKEN = NODES[:4]
EMPTY = access_of()
NOTHING = [0, 0, "0" * 16, 0]


def record(signer: Identity, verb: str, at: int = 0, **args) -> AccessRecord:
    return signed_record(signer, verb, MESH, args, NOW_MS + at)


def admit(signer: Identity, node: Identity, at: int = 0, name="web", secrets=True) -> AccessRecord:
    return record(signer, "admit", at, nodes=[{"pub": node.pub, "name": name, "secrets": secrets}])


def revoke(signer: Identity, whom: Identity, at: int = 100, last=NOTHING) -> AccessRecord:
    return record(signer, "revoke_operator", at, fingerprint=fingerprint(whom), last=last)


def grant(signer: Identity, whom: Identity, role="admin", at: int = 0, options="") -> AccessRecord:
    return record(signer, "grant_operator", at, line=options + line(whom, "someone", role))


def upto(at: int) -> list[object]:
    return [NOW_MS + at, 0, "0" * 16, 0]


def holding(*records: AccessRecord) -> AccessSet:
    merge = EMPTY.merged(records)
    assert merge.refused == []
    return merge.access


def codes(access: AccessSet, *records: AccessRecord, offer: Offer | None = None) -> list[str]:
    return [error.code for error in access.merged(records, offer).refused]


def members(access: AccessSet) -> set[Identity]:
    return {node for node in NODES if id_text(node.id) in access.state.members}


def roles(access: AccessSet) -> dict[str, str]:
    return {key: grant.role for key, grant in access.state.roster.items()}


def test_only_a_mesh_admin_admits() -> None:
    access = holding(grant(OPS1, STRANGER, "operate"))
    assert codes(access, admit(STRANGER, A), admit(B, B), admit(OPS2, C)) == ["role", "unknown_key"]


def test_record_of_another_mesh_or_with_a_wrong_signature_is_refused() -> None:
    other_mesh = signed_record(OPS1, "remove", "beta", {"nodes": ["0" * 16]}, NOW_MS)
    forged = AccessRecord(admit(OPS1, A).message, admit(OPS1, B).signature)
    assert codes(EMPTY, other_mesh, forged, record(OPS1, "cordon")) == [
        "wrong_mesh",
        "bad_signature",
        "unknown_op",
    ]


def test_revoked_key_adds_nothing_whatever_the_date() -> None:
    access = holding(revoke(OPS1, OPS2, last=upto(50)))
    assert codes(access, admit(OPS2, A, 10), revoke(OPS2, OPS1, 10), grant(OPS2, STRANGER)) == ["revoked"] * 3


def test_revocation_voids_what_its_author_had_not_seen_and_all_that_depends_on_it() -> None:
    unseen = (admit(OPS2, B, 20), grant(OPS2, STRANGER, at=20), admit(STRANGER, C, 30))
    access = holding(admit(OPS2, A, 10), *unseen, revoke(OPS1, OPS2, last=upto(10)))
    assert members(access) == {A}
    assert access.state.roster.keys() == {fingerprint(OPS1)}
    assert not set(unseen) & set(access.records)


def test_backdated_records_of_a_stolen_key_are_void_unless_the_lock_out_knew_them() -> None:
    seen = admit(OPS2, A, 10)
    backdated = (admit(OPS2, B, 5), grant(OPS2, STRANGER, at=5), admit(STRANGER, C, 30))
    (known,) = known_records(fingerprint(OPS2), [seen.id])
    access = holding(seen, *backdated, record(OPS1, "remove", nodes=[], known=known))
    assert members(access) == {A, B, C}

    access = access.merged([revoke(OPS1, OPS2, last=upto(10))]).access
    assert members(access) == {A}
    assert access.state.roster.keys() == {fingerprint(OPS1)}


@pytest.mark.parametrize("count", [0, KNOWN_MAX - 2, KNOWN_MAX - 1, 2 * KNOWN_MAX])
def test_known_records_fit_into_ops_and_exclude_exactly_the_others(count: int, rng: random.Random) -> None:
    ids = [rng.randbytes(16) for _ in range(count)]
    others = [bytes(16), b"\xff" * 16, *(rng.randbytes(16) for _ in range(100))]
    records = [record(OPS1, "remove", nodes=[], known=each) for each in known_records(fingerprint(OPS2), ids)]
    lists = [decode_op(each.message).args.known for each in records]
    assert [each for each in (*ids, *others) if any(known.excludes(each) for known in lists)] == others


def test_removal_and_revocation_outlast_the_revocation_of_their_signer() -> None:
    removal = record(OPS2, "remove", 10, nodes=[id_text(A.id)])
    access = holding(
        grant(OPS1, STRANGER), admit(OPS1, A), removal, revoke(OPS2, STRANGER), revoke(OPS1, OPS2)
    )
    assert access.state.cuts.keys() == {fingerprint(STRANGER), fingerprint(OPS2)}
    assert members(access.merged([admit(OPS1, A, 500)]).access) == set()


def test_last_admin_stays() -> None:
    access = holding(revoke(OPS1, OPS2))
    assert codes(access, revoke(OPS1, OPS1), grant(OPS1, OPS1, "observe")) == ["last_admin"] * 2


def test_later_admission_changes_the_right_and_an_inherited_right_never_overrides_it() -> None:
    access = holding(admit(OPS1, A, 2, secrets=False), admit(OPS1, A, 1), admit(OPS1, A, 3, secrets=None))
    inherited = access.with_inherited([InheritedMember(A.pub, "web", NOW_MS)])
    assert not inherited.state.members[id_text(A.id)].secrets


def test_lock_out_ends_the_inheritance_of_nodes_that_it_left_out_unless_they_returned() -> None:
    access = holding(record(OPS1, "lock_out", 10, hosts=[id_text(A.id)]))
    met = {A: NOW_MS, B: NOW_MS, C: NOW_MS + 11}
    inherited = [InheritedMember(node.pub, "web", met_ms) for node, met_ms in met.items()]
    assert members(access.with_inherited(inherited)) == {A, C}


@pytest.mark.parametrize(
    ("options", "code"), [('expiry-time="20260101Z",', "key_expired"), ('from="10.0.0.1",', "from_address")]
)
def test_limited_key_counts_as_history_but_cannot_be_offered_past_its_limit(options: str, code: str) -> None:
    access = holding(grant(OPS1, STRANGER, options=options))
    assert codes(access, admit(STRANGER, A)) == []
    assert codes(access, admit(STRANGER, A), offer=Offer("10.0.0.2", 2 * NOW_MS)) == [code]


def invitation() -> tuple[AccessRecord, AccessRecord, AccessRecord]:
    invite = record(OPS2, "invite", ttl_ms=1000, pub=TOKEN.pub, secrets=False)
    op_id = decode_op(invite.message).op_id
    return invite, *(record(TOKEN, "join", 5, invitation=op_id, pub=node.pub) for node in (A, B))


def test_invitation_admits_one_node_under_one_name_with_its_right() -> None:
    invite, join, second_join = invitation()
    access = holding(invite, join, record(A, "claim_name", name="vps"))
    member = access.state.members[id_text(A.id)]
    assert (member.name, member.secrets, member.by) == ("vps", False, "ops2")
    assert codes(
        access, second_join, record(A, "claim_name", name="db"), record(B, "claim_name", name="db")
    ) == [
        "invitation_used",
        "invitation_unknown",
        "invitation_unknown",
    ]


def test_invitation_ends_with_its_time_and_its_author_and_takes_no_live_name() -> None:
    invite, join, _ = invitation()
    assert codes(holding(invite), join, offer=Offer(None, NOW_MS + 1001)) == ["invitation_expired"]
    assert codes(holding(invite, revoke(OPS1, OPS2, last=upto(50))), join) == ["invitation_withdrawn"]
    claim = record(A, "claim_name", name="db")
    assert codes(holding(invite, join), claim, offer=Offer(None, NOW_MS, {"db"})) == ["name_taken"]


def test_removed_node_learns_nothing_that_followed_its_removal() -> None:
    records = (admit(OPS1, A), record(OPS1, "remove", nodes=[id_text(A.id)]), admit(OPS1, B))
    assert holding(*records).until_removal_of(id_text(A.id)).records == list(records[:2])


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(40))
def test_no_exchange_drops_a_removal_and_equal_records_give_equal_access(seed: int) -> None:
    dice = random.Random(seed)
    people = (OPS1, OPS2, STRANGER)
    sets = [EMPTY] * 3
    for at in range(1, 26):
        index = dice.randrange(3)
        before = sets[index]
        signer = dice.choice(people)
        last_ms = before.state.last_ms.get(fingerprint(whom := dice.choice(people)), NOW_MS)
        choices = (
            [admit(signer, dice.choice(NODES), at)],
            [grant(signer, whom, dice.choice(("admin", "observe")), at)],
            [revoke(signer, whom, at, upto(last_ms - NOW_MS))],
            [record(signer, "remove", at, nodes=[id_text(dice.choice(NODES).id)])],
            *(other.records for other in sets),
        )
        after = sets[index] = before.merged(dice.choice(choices)).access
        assert after.state.cuts.keys() >= before.state.cuts.keys()
        assert after.state.removed.keys() >= before.state.removed.keys()
        assert after.state.members.keys().isdisjoint(after.state.removed)
        for other in sets:
            if other.digest == after.digest:
                assert (roles(other), members(other)) == (roles(after), members(after))


def test_a_full_set_refuses_an_admission_and_accepts_a_revocation(monkeypatch: pytest.MonkeyPatch) -> None:
    access = holding(admit(OPS1, A))
    monkeypatch.setattr("agent.chain.admin.access_set.RECORDS_MAX", 1)
    assert codes(access, admit(OPS1, B, 1)) == ["too_large"]
    assert codes(access, revoke(OPS1, OPS2)) == []
