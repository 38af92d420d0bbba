"""A node with a new key is another one to its mesh, and what operators set goes with it."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from agent.chain.journal.journal import STANDING, Journal
from agent.context.node_folder import NodeFolder
from agent.core.settings.config import load
from agent.mesh.admission.bootstrap import create_mesh
from agent.mesh.admission.rekey import replace_node_key
from agent.process.home import Home
from discovery.errors import LocalError, Refused
from discovery.identity import id_text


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
    (place.path / "identity_ed25519").unlink()
    place._lock.close()
    place = NodeFolder(settings, home)
    assert place.journal.get(STANDING) == {"cordoned": True}
    assert "so the mesh sees a new node" in place.journal.problems[-1]
    place.journal.close()
    place._lock.close()
    (place.path / "identity_ed25519").write_bytes(b"")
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
