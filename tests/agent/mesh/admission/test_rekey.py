"""A node with a new key is another one to its mesh, and what operators set goes with it."""

import shutil
from pathlib import Path

import pytest

from agent.chain.admin.access_record import signed_record
from agent.chain.journal.journal import STANDING, Journal
from agent.context.node_folder import NodeFolder
from agent.mesh.admission.access_file import AccessFile
from agent.mesh.admission.bootstrap import create_mesh
from agent.mesh.admission.key_replacement import former_operator_keys
from agent.mesh.admission.rekey import replace_node_key, replace_shared_keys
from agent.protocol.ops.operator_lines import parse_operators
from agent.protocol.settings.config import load
from agent.secrets.envelope import seal, unseal
from agent.system.home import Home, make_identity, read_identity, write_private
from discovery.errors import LocalError, Refused
from discovery.identity import id_text
from tests.agent.chain.chain_records import MESH, NOW_MS, OPS1, OPS2, fingerprint, line


def test_new_key_comes_with_the_cordon_and_only_while_the_node_is_stopped(tmp_path: Path) -> None:
    home = Home.open(tmp_path)
    create_mesh(home, "lab")
    settings = load({"mesh": "lab", "name": "web1"}, home.config, {})
    place = NodeFolder(settings, home)
    place.journal.set_urgently({STANDING: {"cordoned": True}})
    before = id_text(place.identity.id)
    with pytest.raises(Refused, match="still running"):
        replace_node_key(home, "lab", "web1")
    place.journal.close()
    place._lock.close()
    done = replace_node_key(home, "lab", "web1")
    assert done.before == before != done.after
    place = NodeFolder(settings, home)
    assert (id_text(place.identity.id), place.journal.problems) == (done.after, [])
    assert place.journal.get(STANDING) == {"cordoned": True}
    (former,) = place.path.glob("journal.db.former-*[0-9]")
    place.journal.close()
    with Journal(former, place.identity) as journal:
        assert journal.problems  # it is the former key's
    for name in ("identity_ed25519", "identity_ed25519.copy"):
        (place.path / name).unlink()
    place._lock.close()
    place = NodeFolder(settings, home)
    assert place.journal.get(STANDING) == {"cordoned": True}
    assert "so the mesh sees a new node" in place.journal.problems[-1]
    place.journal.close()
    place._lock.close()
    for name in ("identity_ed25519", "identity_ed25519.copy"):
        (place.path / name).write_bytes(b"")
    with pytest.raises(LocalError, match=r"empty, perhaps after a crash of the host; .* `qd rekey web1`"):
        NodeFolder(settings, home)
    assert replace_node_key(home, "lab", "web1").before is None
    with pytest.raises(LocalError, match="web2"):
        replace_node_key(home, "lab", "web2")


def test_disk_that_was_copied_while_the_node_ran_gets_a_sound_journal(tmp_path: Path) -> None:
    original = Home.open(tmp_path / "original")
    create_mesh(original, "lab")
    settings = load({"mesh": "lab", "name": "web1"}, original.config, {})
    running = NodeFolder(settings, original)
    running.journal.set_urgently({STANDING: {"cordoned": True}})
    shutil.copytree(tmp_path / "original", tmp_path / "clone")
    running.journal.close()
    running._lock.close()

    clone = Home.open(tmp_path / "clone")
    replace_node_key(clone, "lab", "web1")
    rekeyed = NodeFolder(settings, clone)
    with rekeyed.journal, rekeyed._lock:
        assert rekeyed.journal.problems == []
        assert rekeyed.journal.get(STANDING) == {"cordoned": True}


def test_secrets_open_with_the_new_key(tmp_path: Path) -> None:
    home = Home.open(tmp_path)
    folder = home.node_dir("lab", "web1")
    write_private(
        folder / "secrets/digest", seal(b"value", make_identity(folder / "identity_ed25519", "web1").pub)
    )
    replace_node_key(home, "lab", "web1", OPS2)
    assert unseal((folder / "secrets/digest").read_bytes(), OPS2) == b"value"


@pytest.mark.parametrize(
    ("first_keys", "op", "is_kept"),
    [
        ([OPS1], None, False),
        ([OPS2], None, True),
        ([OPS1], ("grant_operator", {"line": line(OPS2, "own")}), True),
        ([OPS1, OPS2], ("revoke_operator", {"fingerprint": fingerprint(OPS2)}), False),
    ],
    ids=["unlisted", "first operator", "granted", "revoked"],
)
def test_clone_gets_a_new_client_key_and_a_new_operator_key_unless_its_mesh_lists_that(
    tmp_path, first_keys, op, is_kept
):
    home = Home.open(tmp_path)
    write_private(home.operator_key_file, OPS2.to_openssh())
    create_mesh(home, MESH)
    home.operators_file.write_text(f"{line(OPS1, 'ops1')}\n{line(OPS2, 'own', 'operate')}\n")
    home.mesh_genesis_file(MESH).write_text("\n".join(line(key, "first") for key in first_keys))
    if op is not None:
        verb, args = op
        AccessFile(home, MESH).add([signed_record(OPS1, verb, MESH, args, NOW_MS)])
    client_key = read_identity(home.client_key_file, "key")

    result = replace_shared_keys(home)

    own_key = read_identity(home.operator_key_file, "key")
    assert read_identity(home.client_key_file, "key").pub != client_key.pub
    assert (own_key.pub == OPS2.pub) == is_kept
    assert result.listed_by == ([MESH] if is_kept else [])
    assert list(former_operator_keys(home)) == ([] if is_kept else [fingerprint(OPS2)])
    lines, _ = parse_operators(home.operators_file.read_text())
    assert [(each.key.parts[0], each.role) for each in lines] == [
        (OPS1.pub, "admin"),
        (own_key.pub, "operate"),
    ]
