"""Tests the program that stores a mesh's keys on a host."""

import io
import runpy
from pathlib import Path

import msgspec
import pytest

from agent.mesh.admission.bootstrap import create_mesh
from agent.system.home import Home
from tui.deploy import join_host
from tui.deploy.key_check import damaged_keys
from tui.ops.mesh_keys import local_join_bundle


def test_complete_keys_are_stored_where_others_cannot_write(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def join(data: bytes) -> None:
        monkeypatch.setattr("sys.argv", ["", "store", str(tmp_path / "host"), "lab", ""])
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(data)))
        runpy.run_path(join_host.__file__, run_name="__main__")

    operator = Home.open(tmp_path / "operator")
    create_mesh(operator, "lab")
    keys = msgspec.json.encode(local_join_bundle(operator, "lab"))
    with pytest.raises(SystemExit, match="truncated"):
        join(keys[:-1])
    host = Home.open(tmp_path / "host")
    host.config.mkdir(parents=True, exist_ok=True)
    host.config.chmod(0o777)
    join(keys)
    assert damaged_keys(host, "lab") == []
    assert host.config.stat().st_mode & 0o022 == 0

    removed = [host.operator_key_file, host.operators_file]
    for path in (*removed, host.client_key_file):
        path.unlink()
    join(keys)
    assert damaged_keys(host, "lab") == []
    assert not any(path.exists() for path in removed)
