"""Who may command a node: its host's file, the mesh's roster, and what each of them can't give."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from agent.chain import Journal
from agent.chain.admin.admin_state import Acked, AdminState, Grant, Revocation, parse_grant
from agent.chain.hlc import BEGINNING, Position
from agent.mesh.access.authority import Authority, KeyUses
from agent.mesh.access.authorization import AuthorizedOp
from agent.protocol.lists.defects import REVOKED_KEY, ack_id
from agent.protocol.ops.message import build_op, decode_op, new_ulid
from agent.protocol.ops.operators_file import Operator, Operators
from discovery.errors import Refused
from discovery.identity import Identity
from discovery.sshkey import blob_of, fingerprint
from tests.agent.mesh.access.op_fixtures import NODE, OPERATOR, TARGET
from tests.agent.protocol.ops.operator_keys import KEY, OTHER, certificate_of
from tests.refusals import refusal_code

NOW_MS = 1_700_000_000_000


class World:
    """A host's file, a roster, and a key that they may know."""

    def __init__(self, folder: Path) -> None:
        self.path = folder / "authorized_operators"
        self.path.touch()
        self.key = Identity.generate().pub_openssh()
        self.state = AdminState()
        self.own_key = None
        self.authority = Authority(Operators(self.path), lambda: self.state, lambda: self.own_key)

    def file(self, options: str) -> None:
        self.path.write_text(f"{options} {self.key} filed\n")

    def roster(self, options: str) -> None:
        grant: Grant = parse_grant(f"{options} {self.key} rostered")[0]
        self.state = AdminState(roster={grant.fingerprint: grant})

    def revoke(self) -> None:
        key = fingerprint(blob_of(self.key))
        self.state = AdminState(cuts={key: Revocation(key, BEGINNING, "ops1", None, BEGINNING)})

    def role(self, addr: str | None = "10.0.0.1") -> str:
        """What the key may do, or the code with which it is refused."""
        try:
            return self.authority.authorize_key(blob_of(self.key), addr, NOW_MS).role
        except Refused as error:
            return error.code


@pytest.fixture
def world(tmp_path: Path) -> World:
    return World(tmp_path)


OBSERVE, OPERATE, ADMIN = (f'environment="QD_ROLE={role}"' for role in ("observe", "operate", "admin"))


@pytest.mark.parametrize(
    ("file", "roster", "role"),
    [
        (None, None, "unknown_key"),
        (OPERATE, None, "operate"),
        (None, ADMIN, "admin"),
        (OBSERVE, ADMIN, "admin"),
        (ADMIN, OBSERVE, "admin"),
        (f'{ADMIN},from="10.9.*"', OPERATE, "operate"),
        (f'{ADMIN},expiry-time="20200101Z"', OPERATE, "operate"),
        (f'{ADMIN},expiry-time="20200101Z"', None, "key_expired"),
        (OPERATE, f'{ADMIN},expiry-time="20200101Z"', "operate"),
        (None, f'{ADMIN},from="10.9.*"', "from_address"),
    ],
)
def test_key_may_the_greater_of_what_file_and_roster_say(
    world: World, file: str | None, roster: str | None, role: str
) -> None:
    if file is not None:
        world.file(file)
    if roster is not None:
        world.roster(roster)
    assert world.role() == role


@pytest.mark.parametrize(
    ("roster", "role"),
    [
        (None, "admin"),
        (OBSERVE, "observe"),
        (f'{ADMIN},expiry-time="20200101Z"', "key_expired"),
        (f'{ADMIN},from="10.9.*"', "from_address"),
    ],
)
def test_limits_of_the_mesh_override_the_line_of_the_hosts_own_key(
    world: World, roster: str | None, role: str
) -> None:
    world.own_key = fingerprint(blob_of(world.key))
    world.file(ADMIN)
    if roster is not None:
        world.roster(roster)
    assert world.role() == role


def test_own_key_without_its_line_has_no_access(world: World) -> None:
    world.own_key = fingerprint(blob_of(world.key))
    assert world.role() == "unknown_key"


def test_revoked_key_may_nothing_whatever_the_file_says(world: World) -> None:
    world.file(ADMIN)
    assert world.role() == "admin"
    world.revoke()
    assert world.role() == "revoked"
    with pytest.raises(Refused, match="revoked by ops1"):
        world.authority.authorize_replicated(blob_of(world.key), NOW_MS)


def test_what_a_key_signed_before_the_end_of_its_right_counts_on(world: World) -> None:
    world.roster(OPERATE)
    key, [grant] = blob_of(world.key), world.state.roster.values()
    end, later = Position(NOW_MS, 0, 1, 1), Position(NOW_MS, 1, 1, 2)
    world.state = AdminState(
        cuts={grant.fingerprint: Revocation(grant.fingerprint, end, "ops1", None, end, held=grant)}
    )
    assert world.authority.authorize_replicated(key, NOW_MS, end).role == "operate"
    for made in (later, None):
        with pytest.raises(Refused, match="revoked by ops1"):
            world.authority.authorize_replicated(key, NOW_MS, made)


def test_address_of_what_another_node_took_is_not_asked_for_again(world: World) -> None:
    world.roster(f'{ADMIN},from="10.9.*"')
    assert world.authority.authorize_replicated(blob_of(world.key), NOW_MS).role == "admin"
    assert world.role("10.9.0.1") == "admin" and world.role("10.8.0.1") == "from_address"


def test_what_others_are_to_keep_takes_a_key_that_they_know(world: World) -> None:
    def code() -> str | None:
        try:
            world.authority.require_roster_role(blob_of(world.key), "operate", NOW_MS, "put x")
        except Refused as error:
            return error.code
        return None

    world.file(ADMIN)
    assert code() == "here_alone"
    world.roster(OBSERVE)
    assert code() == "here_alone" and world.role() == "admin"
    world.roster(f'{OPERATE},from="10.9.9.9"')
    assert code() is None
    world.revoke()
    assert code() == "here_alone"


def test_key_of_the_roster_has_its_name_there(world: World) -> None:
    assert world.authority.name_of(blob_of(world.key)) is None
    world.roster(OBSERVE)
    assert world.authority.name_of(blob_of(world.key)) == "rostered"
    world.file(OBSERVE)
    assert world.authority.name_of(blob_of(world.key)) in ("filed", "rostered")


def test_bytes_that_are_no_key_are_unknown(world: World) -> None:
    with pytest.raises(Refused) as caught:
        world.authority.authorize_key(b"\xff" * 40, None, NOW_MS)
    assert caught.value.code == "unknown_key"


@pytest.mark.parametrize("revoked", [KEY, OTHER], ids=["key", "authority"])
def test_certificate_is_refused_once_its_key_or_its_authority_is_revoked(world: World, revoked: str) -> None:
    certificate = certificate_of(KEY)
    grant, _ = parse_grant(f"cert-authority,{ADMIN} {OTHER}")
    roster = {grant.fingerprint: grant}
    world.state = AdminState(roster=roster)
    assert world.authority.authorize_key(certificate, None, NOW_MS).role == "admin"
    key = fingerprint(blob_of(revoked))
    world.state = AdminState(roster=roster, cuts={key: Revocation(key, BEGINNING, "ops1", None, BEGINNING)})
    assert refusal_code(world.authority.authorize_key, certificate, None, NOW_MS) == "revoked"
    assert refusal_code(world.authority.authorize_by_roster, certificate, NOW_MS) == "revoked"


def test_rights_follow_each_change_of_the_file_the_roster_and_the_own_key(world: World) -> None:
    def rights():
        return world.authority.rights(world.key, "10.0.0.1", NOW_MS)

    assert rights() == {"role": None, "mesh": None}
    world.file(ADMIN)
    assert rights() == {"role": "admin", "mesh": None}
    world.roster(f'{OPERATE},from="10.0.0.1"')
    assert rights() == {"role": "admin", "mesh": "operate"}
    world.own_key = fingerprint(blob_of(world.key))
    assert rights() == {"role": "operate", "mesh": "operate"}
    world.roster(f'{OPERATE},from="10.9.9.9"')
    assert rights() == {"role": None, "mesh": None}


def test_revoked_key_of_the_file_is_no_longer_listed_as_accepted(world: World) -> None:
    world.file(ADMIN)
    assert world.authority.accepted().local
    world.revoke()
    assert world.authority.accepted().local == []


@pytest.fixture
def journal(tmp_path: Path) -> Iterator[Journal]:
    with Journal(tmp_path / "journal.db", NODE) as opened:
        yield opened


def used_key(journal: Journal, host_s: int, operator_s: int, *, is_alone: bool = True) -> KeyUses:
    """Records an op of the key OPERATOR, at these seconds after NOW_MS by the host's clock and by the operator's."""
    op_id = new_ulid(NOW_MS + operator_s * 1000, bytes(10))
    message = build_op("cordon", mesh="alpha", target=TARGET, op_id=op_id, nonce="0" * 32, now_ms=NOW_MS)
    authorized = AuthorizedOp(
        decode_op(message), Operator("admin", "bob", "", 1), b"", blob_of(OPERATOR), None
    )
    uses = KeyUses(journal, "web-1", TARGET)
    uses.record(authorized, NOW_MS + host_s * 1000, is_alone=is_alone)
    return uses


def is_reported(uses: KeyUses, node_s: int = 0, acks: dict[str, Acked] | None = None) -> bool:
    """Revokes the key OPERATOR at NOW_MS, through a node whose clock is `node_s` ahead."""
    key = fingerprint(blob_of(OPERATOR))
    at = Position(NOW_MS + node_s * 1000, 0, 0, 0)
    cut = Revocation(key, BEGINNING, "ann", new_ulid(NOW_MS, bytes(10)), at)
    uses.update(AdminState(cuts={key: cut}, acks=acks or {}))
    return bool(uses.problems())


@pytest.mark.parametrize(
    ("host_s", "operator_s", "node_s", "is_alone", "expected"),
    [
        pytest.param(-60, -60, 0, True, False, id="before the revocation"),
        pytest.param(0, 0, 0, True, False, id="the key revokes itself"),
        pytest.param(5, 5, 0, True, False, id="while it spreads"),
        pytest.param(240, -1, 0, True, False, id="fast host"),
        pytest.param(-1, 240, 0, True, False, id="fast operator"),
        pytest.param(-1, -1, -240, True, False, id="slow revoking node"),
        pytest.param(240, 240, 0, False, False, id="qd on a fast host"),
        pytest.param(3600, -1, 0, False, False, id="very fast host"),
        pytest.param(30, 30, 0, True, True, id="cut off"),
        pytest.param(600, -3600, 0, True, True, id="backdated"),
        pytest.param(600, 600, 0, False, True, id="cut off with others"),
    ],
)
def test_only_a_use_after_the_revocation_is_reported(
    journal: Journal, host_s: int, operator_s: int, node_s: int, is_alone: bool, expected: bool
) -> None:
    assert is_reported(used_key(journal, host_s, operator_s, is_alone=is_alone), node_s) is expected


def test_only_a_later_ack_for_this_host_ends_the_report_and_does_so_for_good(journal: Journal) -> None:
    uses = used_key(journal, 60, 60)
    later = Acked("ann", NOW_MS + 90_000)
    assert is_reported(uses, acks={ack_id(REVOKED_KEY, TARGET): Acked("ann", NOW_MS + 30_000)})
    assert is_reported(uses, acks={ack_id(REVOKED_KEY, "0" * 16): later})
    assert is_reported(KeyUses(journal, "web-1", TARGET))
    assert not is_reported(uses, acks={ack_id(REVOKED_KEY, TARGET): later})
    assert not is_reported(KeyUses(journal, "web-1", TARGET))
