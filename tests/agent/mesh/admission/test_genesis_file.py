"""The file with a mesh's first operators: reading it, saving revocations in it, and comparing it with an inviter's."""

from unittest.mock import Mock

import msgspec
import pytest

from agent.chain.admin.admin_fold import AdminFold, checkpoint_key
from agent.chain.admin.admin_state import genesis_roster
from agent.chain.admin.genesis import (
    SavedRevocation,
    initial_state,
    without_redundant_admins,
)
from agent.chain.hlc import Stamp
from agent.chain.journal.journal import Journal
from agent.mesh.admission.bootstrap import create_mesh
from agent.mesh.admission.genesis_file import (
    check_first_keys,
    first_operators,
    load_genesis,
    restore_genesis,
    trusted_first_keys,
)
from agent.mesh.admission.join_bundle import JoinBundles
from agent.system.home import Home
from discovery.errors import LocalError, Refused
from tests.agent.chain.chain_records import (
    NODES,
    NOW_MS,
    OPS1,
    OPS2,
    STRANGER,
    access_of,
    body_of,
    event,
    fingerprint,
    line,
    mesh_op,
    ulid,
)

GENESIS = line(OPS1, "ops1") + "\n"


@pytest.fixture
def home(tmp_path):
    home = Home.open(tmp_path)
    create_mesh(home, "alpha")
    return home


def test_lost_file_is_restored_from_the_journal(home, tmp_path):
    with Journal(tmp_path / "journal.db", NODES[0]) as journal:
        first, _ = restore_genesis(home, "alpha", journal)
        home.mesh_genesis_file("alpha").write_text("")
        restored, problem = restore_genesis(home, "alpha", journal)
    assert restored == first == home.mesh_genesis_file("alpha").read_text()
    assert "restored" in problem


def test_lost_file_without_a_copy_does_not_make_the_hosts_keys_operators_of_the_mesh(home, tmp_path):
    home.mesh_genesis_file("alpha").unlink()
    with Journal(tmp_path / "journal.db", NODES[0]) as journal:
        genesis, problem = restore_genesis(home, "alpha", journal)
    assert genesis == ""
    assert "qd deploy" in problem
    assert not home.mesh_genesis_file("alpha").exists()


@pytest.mark.parametrize(
    "content", [b"\xff\xfe\x00", b"caf\xe9\n", b"no key\n", GENESIS.encode() + b"#qd-revoked {\n"]
)
def test_invalid_file_is_named_with_the_repair(home, content):
    home.mesh_genesis_file("alpha").write_bytes(content)
    with pytest.raises(LocalError, match=r"genesis_operators: .*copy the file from another host"):
        load_genesis(home, "alpha")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_file_saved_by_a_windows_editor_has_the_same_keys(home, encoding):
    home.mesh_genesis_file("alpha").write_bytes(GENESIS.replace("\n", "\r\n").encode(encoding))
    assert load_genesis(home, "alpha") == GENESIS


def test_inviter_may_name_the_known_first_keys_and_the_signer(home):
    trusted = trusted_first_keys(home, "alpha", fingerprint(OPS2))
    known = load_genesis(home, "alpha")
    check_first_keys(f"{known}{line(OPS2, 'ops2')}\n", trusted, "alpha", "web-1")
    for extra in (line(STRANGER, "root@web-1"), f"#qd-admin {line(STRANGER, 'root@web-1')}"):
        with pytest.raises(Refused, match="root@web-1"):
            check_first_keys(f"{known}{extra}\n", trusted, "alpha", "web-1")


# --- saved revocations


def record(number, verb, args, signer):
    at_ms = NOW_MS + number
    message = mesh_op(verb, args, number, NODES[0], at_ms)
    return event(NODES[0], number, Stamp(at_ms, 0), body_of(message, signer))


def with_revocation(genesis, revocation, admin_line):
    rows = [*genesis.splitlines(), f"#qd-revoked {msgspec.json.encode(revocation).decode()}"]
    return "\n".join([*rows, f"#qd-admin {admin_line}" if admin_line else "", ""])


GRANT = record(1, "grant_operator", {"line": line(OPS2, "ops2")}, OPS1)
LATE_GRANT = record(3, "grant_operator", {"line": line(STRANGER, "stranger")}, OPS1)
SAVED = with_revocation(
    GENESIS,
    SavedRevocation(fingerprint(OPS1), GRANT.position, "ops2", ulid(2, NOW_MS + 2)),
    line(OPS2, "ops2"),
)


def folded(genesis, *events):
    fold = AdminFold(genesis, access_of(events, genesis).state)
    fold.add(events)
    state = fold.advance()
    return set(state.roster) - set(state.cuts), [reason and reason.code for _, reason in fold.verdicts()]


def test_rebuilt_mesh_has_the_replacement_and_voids_commands_of_the_revoked_key():
    assert folded(SAVED, LATE_GRANT) == ({fingerprint(OPS2)}, ["revoked"])


@pytest.mark.parametrize("revoker", [OPS1, OPS2])
def test_saved_revocation_changes_nothing_for_a_node_that_has_the_chain(revoker):
    wall_ms, counter, node, number = GRANT.position
    args = {"fingerprint": fingerprint(OPS1), "last": [wall_ms, counter, f"{node:016x}", number]}
    events = (GRANT, record(2, "revoke_operator", args, revoker), LATE_GRANT)
    assert (
        folded(SAVED, *events) == folded(GENESIS, *events) == ({fingerprint(OPS2)}, [None, None, "revoked"])
    )


def test_saved_revocation_is_a_comment_for_released_versions_and_voids_checkpoints():
    assert genesis_roster(SAVED) == genesis_roster(GENESIS)
    assert checkpoint_key("alpha", SAVED) != checkpoint_key("alpha", GENESIS)


@pytest.mark.parametrize(
    ("signers", "first_keys"),
    [([OPS1, OPS2], [OPS1]), ([OPS2], [OPS1, OPS2]), ([], [OPS1, OPS2])],
    ids=["original chain", "rebuilt", "just rebuilt"],
)
def test_new_host_gets_a_saved_admin_only_in_a_rebuilt_mesh(signers, first_keys):
    signed = set(map(fingerprint, signers))
    state = initial_state(without_redundant_admins(SAVED, signed.__contains__))
    assert list(state.roster) == list(map(fingerprint, first_keys))
    assert list(state.cuts) == [fingerprint(OPS1)]


def test_saved_revocation_reaches_a_new_host_without_the_redundant_admin(home):
    home.mesh_genesis_file("alpha").write_text(SAVED)
    assert fingerprint(OPS2) in first_operators(home, "alpha")
    bundles = JoinBundles(Mock(home=home, mesh="alpha"), Mock(members={}), Mock(), list, lambda key: True)
    state = initial_state(bundles.bundle().genesis)
    assert list(state.roster) == list(state.cuts) == [fingerprint(OPS1)]


def test_admin_without_the_file_accepts_any_first_keys(home):
    trusted = trusted_first_keys(home, "beta", fingerprint(OPS2))
    check_first_keys(GENESIS, trusted, "beta", "web-1")


def test_saved_revocation_keeps_the_earlier_grant_and_records_of_its_key():
    revocation = SavedRevocation(fingerprint(OPS2), LATE_GRANT.position, "ops1", None)
    signed_in_time = record(2, "rotate_key", {}, OPS2)
    _, codes = folded(with_revocation(GENESIS, revocation, None), GRANT, signed_in_time)
    assert codes == [None, None]
