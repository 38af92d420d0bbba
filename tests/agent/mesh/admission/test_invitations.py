"""Invitations: the token, the desk that gives it out once, and the home that joins with it."""

from __future__ import annotations

import asyncio
import base64
import time
from collections import Counter
from pathlib import Path
from typing import Any

import msgspec
import pytest

from agent.chain import Journal
from agent.core.api.admission import JoinBundle, MeshPreview
from agent.core.ops.operator_lines import parse_operators
from agent.mesh.admission.bootstrap import (
    add_operator,
    create_mesh,
    has_same_mesh,
    join_mesh,
    make_join_bundle,
    read_seeds,
)
from agent.mesh.admission.genesis_file import KEY_HASH_BYTES
from agent.mesh.admission.invitations import (
    ADDRS_MAX,
    FIRST_KEYS_MAX,
    OPEN_MAX,
    Invitations,
    Token,
    decode_token,
    encode_token,
    key_checksum,
    pack_host,
)
from agent.mesh.admission.keyring import (
    KeyFile,
    StoredRing,
    advance_keys,
    pack_ring,
    start_rotation,
    switch_ring,
)
from agent.process.home import Home, read_identity, read_secret
from discovery.errors import LocalError, Refused
from discovery.identity import Identity
from tests.refusals import refusal_code
from tui.ops.mesh_keys import update_own_keys

HOST = Identity.from_seed(bytes(32))
NOW_MS = 1_800_000_000_000
AUTHOR = b"key of ops1"
FROM = ("192.0.2.7", 50_000)
ADDRS = [("192.0.2.1", 7420), ("2001:db8::1", 7420), ("node.example", 9)]


def token(**change: Any) -> Token:
    hosts = [(pack_host(host), port) for host, port in ADDRS]
    return msgspec.structs.replace(
        Token("alpha", HOST.pub, bytes(range(16)), NOW_MS // 1000, hosts), **change
    )


# --- tokens


def test_token_is_one_word_that_says_it_all() -> None:
    word = encode_token(token())
    assert word.isascii() and word.replace("_", "").isalnum() and len(word) < 300
    assert decode_token(word) == token()
    assert decode_token(word).addrs == ADDRS


def test_token_with_the_most_addresses_and_first_keys_is_within_the_limit() -> None:
    hosts = [(pack_host(f"{'h' * 55}{number}.example"), 65535) for number in range(ADDRS_MAX)]
    full = token(mesh="m" * 32, hosts=hosts, first_keys=(bytes(KEY_HASH_BYTES),) * FIRST_KEYS_MAX)
    assert decode_token(encode_token(full)) == full


def test_token_survives_capitals_and_line_breaks() -> None:
    word = encode_token(token())
    assert decode_token(f"  {word[:40].upper()}\n  {word[40:]}\n") == token()


def test_token_with_any_letter_mistyped_is_told_so() -> None:
    word = encode_token(token())
    for at in range(len("qd1_"), len(word)):
        other = word[:at] + ("a" if word[at] != "a" else "b") + word[at + 1 :]
        with pytest.raises(LocalError, match=r"mistyped|version"):
            decode_token(other)


@pytest.mark.parametrize("word", ["", "qd1_", "qd1_!", "qd1_aaaa", "hello", "qd1_" + "a" * 5000, "qd2_aaaa"])
def test_text_that_is_no_token_is_told_so(word: str) -> None:
    with pytest.raises(LocalError, match="copy the whole token"):
        decode_token(word)


def test_token_cut_short_is_told_so() -> None:
    word = encode_token(token())
    for size in range(len(word)):
        with pytest.raises(LocalError):
            decode_token(word[:size])


def test_token_of_a_name_that_is_no_mesh_is_refused() -> None:
    with pytest.raises(LocalError, match="version"):
        decode_token(encode_token(token(mesh="../../etc")))


def test_key_of_a_token_hangs_on_secret_mesh_and_host() -> None:
    keys = {
        token().key().pub,
        token(secret=bytes(16)).key().pub,
        token(mesh="beta").key().pub,
        token(host_pub=bytes(32)).key().pub,
    }
    assert len(keys) == 4
    assert token().key().pub == token(expires_s=1).key().pub


# --- the desk


class Bundles:
    """Contents of the invitations of a test."""

    def __init__(self) -> None:
        self.contents = JoinBundle(ring=b"r", identity=b"i", backbone=None, operators=[], seeds=[])

    def preview(self) -> dict[str, Any]:
        return {"mesh": "alpha", "node": "a", "mesh_pub": bytes(32), "ring": (0, b""), "backbone": None}

    def bundle(self) -> JoinBundle:
        return self.contents


class Rules:
    """Withdraws the invitations of one author."""

    def __init__(self) -> None:
        self.revoked = b""

    def current_key(self) -> bytes:
        return b"mesh key"

    def withdrawal_reason(self, invitation) -> str | None:
        return "its author was revoked" if invitation.author == self.revoked else None


class Desk:
    """An agent's desk with a journal of its own, and a clock for each kind of time."""

    def __init__(self, place: Path) -> None:
        self.place = place
        self.wall_ms = NOW_MS
        self.now = 1000.0
        self.events: list[tuple[str, dict[str, Any]]] = []
        self.bundles = Bundles()
        self.rules = Rules()
        self.start()

    def start(self) -> None:
        self.journal = Journal(self.place / "journal.db", HOST)
        self.desk = Invitations(
            mesh="alpha",
            host_pub=HOST.pub,
            facts=self.journal,
            addrs=lambda: ADDRS,
            bundles=self.bundles,
            rules=self.rules,
            emit=lambda kind, **fields: self.events.append((kind, fields)),
            wall=lambda: self.wall_ms,
            monotonic=lambda: self.now,
        )

    def restart(self) -> None:
        self.journal.close()
        self.start()

    def pass_s(self, seconds: float) -> None:
        self.now += seconds
        self.wall_ms += round(seconds * 1000)

    def invite(self, ttl_ms: int = 600_000) -> bytes:
        """The public key of a new invitation."""
        return decode_token(asyncio.run(self.desk.invite(ttl_ms, "ops1", AUTHOR))["token"]).key().pub

    def refused(self, pub: bytes) -> str:
        with pytest.raises(Refused) as caught:
            asyncio.run(self.desk.redeem(pub, FROM))
        return caught.value.code

    @property
    def reported(self) -> Counter[str]:
        return Counter(kind for kind, _ in self.events)


@pytest.fixture
def desk(tmp_path: Path) -> Desk:
    return Desk(tmp_path)


def test_invitation_is_good_once(desk: Desk) -> None:
    pub = desk.invite()
    assert desk.desk.admits_key(pub, FROM)
    assert desk.desk.preview(pub).state == "open"
    assert asyncio.run(desk.desk.redeem(pub, FROM)) == desk.bundles.contents
    assert desk.desk.admits_key(pub, FROM), "it may still come in, to be told"
    assert desk.desk.preview(pub).state == "used"
    assert desk.refused(pub) == "invitation_used"
    assert desk.reported == {"admission.invited": 1, "admission.joined": 1, "admission.refused": 1}
    assert desk.desk.counters == {"invitation_used": 1}


def test_second_use_is_told_when_and_from_where_it_was_used(desk: Desk) -> None:
    pub = desk.invite()
    asyncio.run(desk.desk.redeem(pub, FROM))
    desk.pass_s(180)
    with pytest.raises(Refused, match=r"used 3 min ago from 192\.0\.2\.7"):
        asyncio.run(desk.desk.redeem(pub, FROM))


def test_invitation_expires_by_the_agents_clock(desk: Desk) -> None:
    pub = desk.invite(60_000)
    desk.pass_s(59.9)
    assert desk.desk.preview(pub).state == "open"
    desk.pass_s(0.2)
    assert desk.desk.preview(pub).state == "expired"
    assert desk.refused(pub) == "invitation_expired"


def test_clock_that_is_set_while_the_agent_runs_moves_no_expiry(desk: Desk) -> None:
    pub = desk.invite(60_000)
    desk.wall_ms += 3_600_000
    assert desk.desk.preview(pub).state == "open"
    desk.wall_ms -= 7_200_000
    desk.now += 61
    assert desk.refused(pub) == "invitation_expired"


def test_unknown_invitation_does_not_come_in_and_is_counted(desk: Desk) -> None:
    for n in range(50):
        assert not desk.desk.admits_key(bytes([n]) * 32, FROM)
    assert desk.desk.counters == {"invitation_unknown": 50}
    assert desk.reported["admission.refused"] == 10, "told at most ten times a minute"
    assert desk.refused(bytes(32)) == "invitation_unknown"


def test_invitations_outlive_a_restart(desk: Desk) -> None:
    fresh, used, short = desk.invite(), desk.invite(), desk.invite(60_000)
    asyncio.run(desk.desk.redeem(used, FROM))
    desk.pass_s(61)
    desk.restart()
    assert desk.refused(used) == "invitation_used"
    assert desk.refused(short) == "invitation_expired"
    assert asyncio.run(desk.desk.redeem(fresh, FROM)) == desk.bundles.contents
    desk.restart()
    assert desk.refused(fresh) == "invitation_used"


def test_restart_with_the_clock_set_back_gives_no_more_than_the_whole_time(desk: Desk) -> None:
    pub = desk.invite(60_000)
    desk.wall_ms -= 3_600_000
    desk.restart()
    desk.now += 61
    assert desk.refused(pub) == "invitation_expired"


def test_journal_holds_nothing_that_admits(desk: Desk) -> None:
    given = decode_token(asyncio.run(desk.desk.invite(600_000, "ops1", AUTHOR))["token"])
    desk.journal.close()
    kept = b"".join(path.read_bytes() for path in desk.place.iterdir())
    for secret in (given.secret, given.secret.hex().encode(), base64.b64encode(given.secret)):
        assert secret not in kept
    assert base64.b64encode(given.key().pub) in kept


def test_invitation_that_cannot_be_marked_as_used_stays_good(
    desk: Desk, monkeypatch: pytest.MonkeyPatch
) -> None:
    pub = desk.invite()

    def full(*args: Any, **kwargs: Any) -> None:
        raise Refused("journal_full", "the disk is full")

    with monkeypatch.context() as patch:
        patch.setattr(desk.journal, "set_durably", full)
        assert desk.refused(pub) == "journal_full"
    assert asyncio.run(desk.desk.redeem(pub, FROM)) == desk.bundles.contents


def test_only_so_many_invitations_are_open(desk: Desk) -> None:
    pubs = [desk.invite() for _ in range(OPEN_MAX)]
    with pytest.raises(Refused) as caught:
        desk.invite()
    assert caught.value.code == "too_many_invitations"
    asyncio.run(desk.desk.redeem(pubs[0], FROM))
    desk.invite()
    desk.pass_s(601)
    assert desk.desk.open_count == 0
    assert asyncio.run(desk.desk.invite(1000, "ops1", AUTHOR))["open"] == 1


@pytest.mark.parametrize("ttl_ms", [0, 999, 24 * 3600 * 1000 + 1, -5])
def test_invitation_for_too_short_or_too_long_is_refused(desk: Desk, ttl_ms: int) -> None:
    with pytest.raises(Refused) as caught:
        desk.invite(ttl_ms)
    assert caught.value.code == "bad_ttl"


def test_spent_invitations_are_forgotten_after_a_day(desk: Desk) -> None:
    pub = desk.invite(60_000)
    desk.pass_s(24 * 3600 + 61)
    desk.invite()
    assert desk.refused(pub) == "invitation_unknown"


def test_signed_invitation_brings_one_token(desk: Desk) -> None:
    admission = desk.desk
    admission.reserve_token("one", 60_000, "ops1")
    given = asyncio.run(admission.claim_token("one", "this home", AUTHOR))
    assert (given["ttl_ms"], given["open"]) == (60_000, 1)
    for op_id in ("one", "never promised"):
        with pytest.raises(Refused) as caught:
            asyncio.run(admission.claim_token(op_id, "this home", AUTHOR))
        assert caught.value.code == "op_id_reused"
    with pytest.raises(Refused) as caught:
        admission.reserve_token("two", 0, "ops1")
    assert caught.value.code == "bad_ttl"


def test_withdrawn_invitation_is_refused_also_after_a_restart(desk: Desk) -> None:
    pub = desk.invite()
    desk.restart()
    desk.rules.revoked = AUTHOR
    assert desk.desk.preview(pub).state == "withdrawn"
    assert desk.refused(pub) == "invitation_withdrawn"
    assert desk.desk.open_count == 0


# --- the home that joins


@pytest.fixture
def homes(tmp_path: Path) -> tuple[Home, Home]:
    one, other = Home.open(tmp_path / "one"), Home.open(tmp_path / "other")
    create_mesh(one, "alpha")
    return one, other


def ring_of(home: Home, mesh: str = "alpha") -> StoredRing:
    return KeyFile(home.mesh_key_file(mesh), mesh).read(NOW_MS)


def bundle(home: Home, mesh: str = "alpha") -> JoinBundle:
    identity = read_identity(home.mesh_identity_file(mesh), "key")
    return make_join_bundle(
        home, mesh, pack_ring(ring_of(home, mesh), identity.sign, NOW_MS), [("192.0.2.9", 7420)]
    )


def glance(home: Home, mesh: str = "alpha") -> MeshPreview:
    return MeshPreview(
        mesh=mesh,
        node="a",
        mesh_pub=read_identity(home.mesh_identity_file(mesh), "key").pub,
        ring=ring_of(home, mesh).ring.order,
        backbone=key_checksum(read_secret(home.backbone_key_file, "key")),
        wall_ms=NOW_MS,
        state="open",
    )


def rotated(home: Home, new_key: bytes = bytes([7]) * 32) -> None:
    kept = ring_of(home)
    for step in (lambda r: start_rotation(r, new_key, 60_000), switch_ring):
        kept = advance_keys(kept, step(kept.ring), NOW_MS)
    KeyFile(home.mesh_key_file("alpha"), "alpha").advance(kept, NOW_MS)


def test_home_that_joins_holds_what_the_inviter_holds(homes: tuple[Home, Home]) -> None:
    one, other = homes
    assert has_same_mesh(other, glance(one)) is False
    joining = join_mesh(other, "alpha", bundle(one), [("192.0.2.1", 7420)])
    assert joining.created
    assert ring_of(other) == ring_of(one)
    assert glance(other) == glance(one), "the same keys"
    assert read_seeds(other, "alpha") == [("192.0.2.1", 7420), ("192.0.2.9", 7420)]
    secrets = [p for p in other.config.rglob("*") if p.is_file() and p.suffix != ".pub"]
    assert all(p.stat().st_mode & 0o077 == 0 for p in secrets)
    assert has_same_mesh(other, glance(one)) is True


def test_home_that_joins_lists_only_its_own_key_whatever_the_inviter_sends(
    homes: tuple[Home, Home],
) -> None:
    one, other = homes
    assert bundle(one).operators == []
    with_operators = msgspec.structs.replace(
        bundle(one), operators=one.operators_file.read_text().splitlines()
    )
    join_mesh(other, "alpha", with_operators, [])
    listed = {line.key.parts[0]: line.role for line in parse_operators(other.operators_file.read_text())[0]}
    assert listed == {read_identity(other.operator_key_file, "key").pub: "admin"}
    assert other.mesh_genesis_file("alpha").read_text() == one.mesh_genesis_file("alpha").read_text()
    assert read_identity(one.client_key_file, "key").pub != read_identity(other.client_key_file, "key").pub


def test_joining_again_does_not_restore_the_removed_line_of_the_own_key(homes: tuple[Home, Home]) -> None:
    one, other = homes
    join_mesh(other, "alpha", bundle(one), [])
    other.operators_file.write_text("# only the mesh's operators\n")
    rotated(one)
    join_mesh(other, "alpha", bundle(one), [])
    assert other.operators_file.read_text() == "# only the mesh's operators\n"


def test_joining_again_changes_nothing(homes: tuple[Home, Home]) -> None:
    one, other = homes
    join_mesh(other, "alpha", bundle(one), [("192.0.2.1", 7420)])
    before = {p: p.read_bytes() for p in other.config.rglob("*") if p.is_file()}
    joining = join_mesh(other, "alpha", bundle(one), [("192.0.2.1", 7420)])
    assert not joining.created and not joining.new_files and not joining.changed
    assert {p: p.read_bytes() for p in other.config.rglob("*") if p.is_file()} == before


def test_home_that_was_away_during_a_rotation_joins_anew(homes: tuple[Home, Home]) -> None:
    one, other = homes
    join_mesh(other, "alpha", bundle(one), [])
    rotated(one)
    assert has_same_mesh(other, glance(one)) is False
    joining = join_mesh(other, "alpha", bundle(one), [])
    assert not joining.created and joining.changed == (other.client_key_file, other.mesh_key_file("alpha"))
    assert ring_of(other).ring.order == ring_of(one).ring.order


@pytest.mark.parametrize("route", ["join", "deploy to this host", "deploy from here", "rotate from here"])
@pytest.mark.parametrize("has_missed_a_key", [False, True])
def test_home_gets_a_new_client_key_if_it_has_missed_a_mesh_key(
    homes: tuple[Home, Home], route: str, has_missed_a_key: bool
) -> None:
    one, other = homes
    join_mesh(other, "alpha", bundle(one), [])
    client_key = other.client_key_file.read_bytes()
    if has_missed_a_key:
        rotated(one)

    if route == "rotate from here":
        rotated(one, new_key=bytes([8]) * 32)
    if route == "deploy to this host" and has_missed_a_key:
        other.mesh_key_file("alpha").unlink()
    if route.endswith("from here"):
        update_own_keys(other, "alpha", bundle(one), after_own_rotation=route == "rotate from here")
    else:
        join_mesh(other, "alpha", bundle(one), [])

    assert ring_of(other).ring.order == ring_of(one).ring.order
    assert (other.client_key_file.read_bytes() != client_key) == has_missed_a_key


def test_home_with_another_mesh_of_that_name_is_refused(homes: tuple[Home, Home]) -> None:
    one, other = homes
    create_mesh(other, "alpha")
    with pytest.raises(Refused, match="another mesh of that name") as caught:
        has_same_mesh(other, glance(one))
    assert caught.value.code == "other_mesh"


def test_home_with_a_newer_key_is_refused(homes: tuple[Home, Home]) -> None:
    one, other = homes
    join_mesh(other, "alpha", bundle(one), [])
    rotated(other)
    with pytest.raises(Refused) as caught:
        has_same_mesh(other, glance(one))
    assert caught.value.code == "other_key"


def test_backbone_of_a_home_with_other_meshes_is_not_replaced(homes: tuple[Home, Home]) -> None:
    one, other = homes
    create_mesh(other, "beta")
    with pytest.raises(Refused, match="beta") as caught:
        has_same_mesh(other, glance(one))
    assert caught.value.code == "other_backbone"


def test_backbone_key_that_no_mesh_uses_is_replaced(homes: tuple[Home, Home]) -> None:
    one, other = homes
    create_mesh(other, "beta")
    for path in other.mesh_dir("beta").iterdir():
        path.unlink()
    assert has_same_mesh(other, glance(one)) is False
    joining = join_mesh(other, "alpha", bundle(one), [])
    assert other.backbone_key_file in joining.changed
    assert other.backbone_key_file.read_bytes() == one.backbone_key_file.read_bytes()


def test_ring_that_the_identity_did_not_sign_leaves_the_home_without_the_mesh(
    homes: tuple[Home, Home],
) -> None:
    one, other = homes
    forged = msgspec.structs.replace(
        bundle(one), ring=pack_ring(ring_of(one), Identity.generate().sign, NOW_MS)
    )
    with pytest.raises(Refused):
        join_mesh(other, "alpha", forged, [])
    assert other.meshes() == []


def test_invitation_ends_in_time_though_the_host_slept(desk: Desk, monkeypatch: pytest.MonkeyPatch) -> None:
    """The clock that it goes by is the boot's: the monotonic one stands still in a suspend."""
    slept_s = 0.0
    real = time.clock_gettime
    monkeypatch.setattr(
        time, "clock_gettime", lambda clock: real(clock) + slept_s * (clock == time.CLOCK_BOOTTIME)
    )
    asleep = Invitations(
        mesh="alpha",
        host_pub=HOST.pub,
        facts=desk.journal,
        addrs=lambda: ADDRS,
        bundles=desk.bundles,
        rules=desk.rules,
        emit=lambda kind, **fields: None,
    )
    pub = decode_token(asyncio.run(asleep.invite(600_000, "ops1", AUTHOR))["token"]).key().pub
    assert asleep.preview(pub).state == "open"
    slept_s = 8 * 3600.0
    assert asleep.preview(pub).state == "expired"


def test_invitation_is_used_once_although_two_hosts_wait_for_the_disk(desk: Desk) -> None:
    pub = desk.invite()

    async def redeem_twice() -> list[Any]:
        return await asyncio.gather(*(desk.desk.redeem(pub, FROM) for _ in range(2)), return_exceptions=True)

    bundle, refusal = asyncio.run(redeem_twice())
    assert bundle == desk.bundles.contents and refusal.code == "invitation_used"


def test_invitation_whose_author_is_revoked_during_the_write_gives_no_bundle(desk: Desk) -> None:
    pub = desk.invite()

    async def scenario() -> None:
        redeeming = asyncio.create_task(desk.desk.redeem(pub, FROM))
        await asyncio.sleep(0)
        desk.rules.revoked = AUTHOR
        with pytest.raises(Refused, match="revoked"):
            await redeeming

    asyncio.run(scenario())


def test_claimed_invitation_is_stored_with_its_author_and_mesh_key(desk: Desk) -> None:
    desk.desk.reserve_token("one", 60_000, "ops1")
    asyncio.run(desk.desk.claim_token("one", "this machine", AUTHOR))
    desk.restart()
    checked = []
    desk.rules.withdrawal_reason = checked.append
    assert desk.desk.open_count == 1
    assert (checked[0].author, checked[0].mesh_key) == (AUTHOR, b"mesh key")
    _, event = desk.events[0]
    assert (event["by"], event["operator"], event["op_id"]) == ("this machine", "ops1", "one")


def test_bundle_of_another_mesh_with_the_same_name_replaces_no_key(homes: tuple[Home, Home]) -> None:
    one, other = homes
    create_mesh(other, "alpha")
    before = glance(other)
    assert refusal_code(join_mesh, other, "alpha", bundle(one), []) == "other_mesh"
    assert glance(other) == before
    other.mesh_identity_file("alpha").unlink()
    assert refusal_code(has_same_mesh, other, glance(one)) == "other_mesh"


def test_different_key_of_the_same_generation_is_refused(homes: tuple[Home, Home]) -> None:
    one, _ = homes
    preview = msgspec.structs.replace(glance(one), ring=(0, b"other"))
    assert refusal_code(has_same_mesh, one, preview) == "other_key"


def test_joining_again_keeps_the_first_operators_and_the_known_seeds(homes: tuple[Home, Home]) -> None:
    one, other = homes
    join_mesh(other, "alpha", bundle(one), [FROM], with_operator=False)
    assert not other.operator_key_file.exists()
    join_mesh(other, "alpha", msgspec.structs.replace(bundle(one), genesis=HOST.pub_openssh()), [])
    assert other.mesh_genesis_file("alpha").read_text() == bundle(one).genesis
    assert FROM in read_seeds(other, "alpha")


def test_existing_mesh_without_its_genesis_does_not_get_the_own_key_as_first_operator(homes) -> None:
    one, _ = homes
    one.mesh_genesis_file("alpha").unlink()
    assert create_mesh(one, "alpha").new_files == ()
    with pytest.raises(LocalError, match="empty or missing"):
        bundle(one)


def test_operator_is_added_once_on_a_line_of_its_own(homes: tuple[Home, Home]) -> None:
    one, _ = homes
    one.operators_file.write_text(f"# {HOST.pub_openssh()}")
    assert add_operator(one, HOST.pub_openssh(), "observe", "viewer")
    assert not add_operator(one, HOST.pub_openssh(), "admin", "viewer")
    assert [line.role for line in parse_operators(one.operators_file.read_text())[0]] == ["observe"]


def test_missing_seeds_file_is_not_logged(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    home = Home.open(tmp_path)
    with caplog.at_level("DEBUG", logger="agent.mesh.admission.bootstrap"):
        assert read_seeds(home, "alpha") == []
    assert not caplog.records
