"""Which records a host keeps when an admin hands it the mesh's access set."""

import pytest

from agent.chain.admin.access_record import signed_record
from agent.chain.admin.access_set import AccessSet
from agent.mesh.admission.access_handover import handed_over, with_needed_genesis
from agent.protocol.ops.access_args import known_records
from agent.system.runtime.event_log import wall_ms
from discovery.identity import Identity
from discovery.sshkey import pub_fingerprint

ANN, BOB, EVE, NEW = (Identity.generate() for _ in range(4))
HOST, OTHER = "a" * 16, "b" * 16


def first(*admins: Identity) -> AccessSet:
    return AccessSet(
        "lab", "".join(f'environment="QD_ROLE=admin" {key.pub_openssh("ops")}\n' for key in admins)
    )


def signed(access: AccessSet, key: Identity, verb: str, **args: object) -> AccessSet:
    merge = access.merged([signed_record(key, verb, "lab", args, wall_ms())])
    assert merge.added
    return merge.access


def revoking(access: AccessSet, signer: Identity, key: Identity) -> AccessSet:
    return signed(access, signer, "revoke_operator", fingerprint=pub_fingerprint(key.pub))


def revoked(access: AccessSet) -> list[Identity]:
    return [key for key in (ANN, BOB, EVE) if pub_fingerprint(key.pub) in access.state.cuts]


BASE = first(ANN, BOB, EVE)


def test_stale_folder_of_a_revoked_admin_drops_nothing_and_admits_nobody() -> None:
    own = signed(revoking(BASE, ANN, BOB), ANN, "remove", nodes=[OTHER])
    stale = signed(BASE, BOB, "admit", nodes=[{"pub": NEW.pub, "name": "web", "secrets": True}])
    assert handed_over(own, stale, [HOST]).records == own.records


def test_host_keeps_a_revocation_whose_signer_was_revoked_elsewhere() -> None:
    assert revoked(handed_over(revoking(BASE, BOB, EVE), revoking(BASE, ANN, BOB), [HOST])) == [BOB, EVE]


@pytest.mark.parametrize("is_on_host", [False, True])
def test_repeated_revocation_ends_the_difference_that_a_revoked_signer_has_left(is_on_host: bool) -> None:
    repeated = revoking(revoking(BASE, ANN, BOB), ANN, EVE)
    longer = revoking(BASE, BOB, EVE).merged(repeated.records).access
    own, admins = (longer, repeated) if is_on_host else (repeated, longer)
    assert handed_over(own, admins, [HOST]).records == admins.records


def test_host_takes_no_new_revocation_of_a_key_that_it_has_revoked() -> None:
    own = revoking(BASE, ANN, BOB)
    assert revoked(handed_over(own, revoking(BASE, BOB, EVE).merged(own.records).access, [HOST])) == [BOB]


def test_host_loses_a_grant_that_the_author_of_a_revocation_has_not_seen() -> None:
    own = signed(BASE, BOB, "grant_operator", line=first(NEW).genesis.strip())
    admins = revoking(BASE, ANN, BOB)
    assert handed_over(own, admins, [HOST]).records == admins.records


def test_host_on_the_other_side_of_mutual_revocations_adopts_the_admins_side() -> None:
    own = revoking(signed(BASE, EVE, "remove", nodes=[OTHER]), BOB, ANN)
    result = handed_over(own, revoking(BASE, ANN, BOB), [HOST])
    assert revoked(result) == [BOB]
    assert list(result.state.removed) == [OTHER], "the removal of an uninvolved admin stays"


def test_host_loses_a_removal_that_a_stolen_key_has_signed_there() -> None:
    (known,) = known_records(pub_fingerprint(BOB.pub), [])
    admins = signed(revoking(BASE, ANN, BOB), ANN, "remove", nodes=[], known=known)
    own = signed(BASE, BOB, "remove", nodes=[OTHER]).merged(admins.records).access
    assert handed_over(own, admins, [HOST]).records == admins.records


def test_removed_host_loses_what_the_thief_has_signed_there() -> None:
    admins = signed(revoking(BASE, ANN, BOB), ANN, "remove", nodes=[HOST])
    assert handed_over(signed(BASE, BOB, "remove", nodes=[OTHER]), admins, [HOST]).records == admins.records


@pytest.mark.parametrize("has_signed", [False, True])
def test_host_gets_another_first_operator_only_if_records_depend_on_that(has_signed: bool) -> None:
    admins = revoking(first(ANN, NEW), NEW, ANN) if has_signed else first(ANN, NEW)
    assert with_needed_genesis(first(ANN), admins).is_admin(pub_fingerprint(NEW.pub), 0) == has_signed
