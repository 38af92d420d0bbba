"""The files of a machine that creates or joins a mesh."""

from pathlib import Path

import msgspec
import pytest

from agent.mesh.admission.bootstrap import (
    add_operator,
    create_mesh,
    has_same_mesh,
    join_mesh,
    make_join_bundle,
    read_seeds,
)
from agent.mesh.admission.keyring import (
    KeyFile,
    StoredRing,
    advance_keys,
    key_checksum,
    pack_ring,
    start_rotation,
    switch_ring,
)
from agent.protocol.api.admission import JoinBundle, MeshPreview
from agent.protocol.ops.operator_lines import parse_operators
from agent.system.home import Home, read_identity, read_secret
from discovery.errors import LocalError, Refused
from discovery.identity import Identity
from tests.refusals import refusal_code
from tui.ops.mesh_keys import update_own_keys

HOST = Identity.from_seed(bytes(32))
NOW_MS = 1_800_000_000_000
FROM = ("192.0.2.7", 50_000)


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


def test_home_that_joins_lists_only_its_own_key(homes: tuple[Home, Home]) -> None:
    one, other = homes
    join_mesh(other, "alpha", bundle(one), [])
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
