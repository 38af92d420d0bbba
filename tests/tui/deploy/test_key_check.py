"""Tests that each damaged key file is found."""

from pathlib import Path

from agent.mesh.admission.bootstrap import create_mesh
from agent.system.home import Home
from tui.deploy.key_check import damaged_keys


def test_every_damaged_key_is_named(tmp_path: Path) -> None:
    home = Home.open(tmp_path)
    create_mesh(home, "lab")
    assert damaged_keys(home, "lab") == []
    damaged = []
    for path in (
        home.backbone_key_file,
        home.client_key_file,
        home.mesh_key_file("lab"),
        home.mesh_identity_file("lab"),
        home.mesh_genesis_file("lab"),
    ):
        path.write_text("junk")
        damaged.append(str(path))
        assert damaged_keys(home, "lab") == damaged
