"""Tests how a node keeps the snapshots of daemons that run on other hosts."""

import os
import time
from pathlib import Path

from agent.storage import snapshot_files
from agent.storage.snapshot_files import RETENTION_S, SnapshotFiles
from agent.storage.snapshot_version import SnapshotVersion
from discovery.identity import Identity
from tests.refusals import refusal_code

ME, OTHER = (Identity.from_seed(bytes(31) + bytes([n])) for n in (1, 2))
VERSION = SnapshotVersion(3, 2**64 - 1, 7)


def test_snapshot_is_encrypted_and_opens_only_with_the_key_of_its_node(tmp_path: Path) -> None:
    files = SnapshotFiles(tmp_path / "snapshots", ME)
    assert files.version("web") is None and files.read("web") is None
    for data in (b"", b"password 1234" * 100):
        files.write("web", VERSION, data)
        assert files.read("web") == (VERSION, data)
    file = tmp_path / "snapshots" / "web"
    assert b"password" not in file.read_bytes()
    assert file.stat().st_mode & 0o777 == 0o600 and file.parent.stat().st_mode & 0o777 == 0o700
    found = files.version("web")
    assert found is not None and found[0] == VERSION and found[1] < 60_000
    assert SnapshotFiles(tmp_path / "snapshots", OTHER).read("web") is None


def test_damaged_snapshot_is_deleted(tmp_path: Path) -> None:
    files = SnapshotFiles(tmp_path, ME)
    files.write("web", VERSION, b"data")
    content = bytearray((tmp_path / "web").read_bytes())
    content[20] ^= 1  # in the version
    (tmp_path / "web").write_bytes(content)
    assert files.version("web") is not None
    assert files.read("web") is None and files.version("web") is None


def test_snapshots_go_when_the_spec_keeps_them_on_their_host_or_a_week_after_it_has_lost_the_daemon(
    tmp_path: Path,
) -> None:
    files = SnapshotFiles(tmp_path, ME)
    for name in ("moves", "stays", "removed"):
        files.write(name, VERSION, b"data")
    files.clean({"moves"}, {"stays"})
    assert sorted(path.name for path in tmp_path.iterdir()) == ["moves", "removed"]
    old = time.time() - RETENTION_S - 60
    for path in tmp_path.iterdir():
        os.utime(path, (old, old))
    files.clean({"moves"}, set())
    assert [path.name for path in tmp_path.iterdir()] == ["moves"]


def test_snapshots_of_all_daemons_share_a_size_limit(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(snapshot_files, "TOTAL_MAX_BYTES", 1500)
    monkeypatch.setattr(snapshot_files, "FREE_MIN_BYTES", 0)
    files = SnapshotFiles(tmp_path, ME)
    files.write("web", VERSION, bytes(1000))
    assert refusal_code(files.write, "db", VERSION, bytes(1000)) == "disk_full"
    assert refusal_code(files.write, "web", VERSION, bytes(1000)) is None, "the replaced file doesn't count"
