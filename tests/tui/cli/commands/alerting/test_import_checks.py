"""Tests of `qd import` without a mesh: files as people have them."""

import asyncio
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from agent.protocol.lists.listing import Listing
from agent.system.home import Home
from tests.tui.cli.run_qd import Qd, one_line
from tests.tui.model.importing.imported import SHOP, backup, checks
from tui.cli.commands.alerting.import_checks import _read_targets
from tui.model.importing.kuma import ACCEPT

SCHEMA = """
PRAGMA journal_mode = WAL;
CREATE TABLE monitor (
    id INTEGER PRIMARY KEY, name VARCHAR(150), active BOOLEAN DEFAULT 1, interval INTEGER DEFAULT 60, url TEXT,
    type VARCHAR(20), maxretries INTEGER DEFAULT 1, ignore_tls BOOLEAN DEFAULT 0, maxredirects INTEGER DEFAULT 5,
    accepted_statuscodes_json TEXT DEFAULT '["200"]', push_token VARCHAR(20), timeout DOUBLE DEFAULT 10
);
CREATE TABLE maintenance (id INTEGER PRIMARY KEY, active BOOLEAN, strategy TEXT, cron TEXT, duration INTEGER, timezone TEXT);
CREATE TABLE monitor_maintenance (id INTEGER PRIMARY KEY, monitor_id INTEGER, maintenance_id INTEGER);
CREATE TABLE setting (id INTEGER PRIMARY KEY, key VARCHAR(200), value TEXT);
PRAGMA wal_checkpoint;
INSERT INTO monitor (name, type, url, ignore_tls) VALUES ('Shop', 'http', 'https://shop.example.org/', 1);
INSERT INTO maintenance VALUES (7, 1, 'recurring-weekday', '30 2 * * 0,6', 3600, 'SAME_AS_SERVER');
INSERT INTO monitor_maintenance VALUES (1, 1, 7);
INSERT INTO setting VALUES (1, 'serverTimezone', '"Asia/Tokyo"');
"""
KUMA = """
import sqlite3, sys
database = sqlite3.connect(sys.argv[1])
database.executescript(sys.argv[2])
print(flush=True)
sys.stdin.read()
database.close()
"""
PAUSE = {"schedule": "30 2 * * 0,6", "for": "1h", "timezone": "Asia/Tokyo"}


@pytest.fixture
def qd(tmp_path: Path, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Qd:
    monkeypatch.setenv("QD_NO_MDNS", "1")
    return Qd(Home.open(tmp_path / "home"), capfd)


def assert_imported_and_untouched(qd: Qd, folder: Path) -> None:
    before = {file: file.read_bytes() for file in folder.iterdir()}
    assert qd("import", str(folder / "kuma.db")) == 0, qd.err
    assert checks(qd.out) == {
        "shop": {"url": SHOP, "verify": False, "status": [200], "pause": PAUSE, "headers": {"Accept": ACCEPT}}
    }
    assert {file: file.read_bytes() for file in folder.iterdir()} == before


@pytest.mark.real_time
def test_database_is_only_read_while_kuma_runs_after_it_ended_and_as_a_copy(qd: Qd, tmp_path: Path) -> None:
    data, copy, partial = (tmp_path / name for name in ("data #1?", "copy", "without index"))
    data.mkdir()
    argv = [sys.executable, "-c", KUMA, str(data / "kuma.db"), SCHEMA]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as kuma:
        assert kuma.stdout is not None and kuma.stdout.readline()
        shutil.copytree(data, copy)
        shutil.copytree(data, partial, ignore=shutil.ignore_patterns("*-shm"))
        assert_imported_and_untouched(qd, data)
    for folder in (data, copy, partial):
        assert_imported_and_untouched(qd, folder)


def test_other_or_cut_database_gets_one_line(qd: Qd, tmp_path: Path) -> None:
    path = tmp_path / "data.db"
    with closing(sqlite3.connect(path)) as database:
        database.execute("CREATE TABLE endpoints (name)")
    assert qd("import", str(path)) == 2 and "Gatus configuration" in one_line(qd.err)
    path.write_bytes(path.read_bytes()[:200])
    assert qd("import", str(path)) == 2 and "can't be read" in one_line(qd.err)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_file_from_any_editor_gives_the_checks_and_names_the_secrets(
    qd: Qd, tmp_path: Path, encoding: str
) -> None:
    text = backup({"headers": '{"X-Key": "hunter2"}'}, {"name": "Old", "active": False})
    (tmp_path / "backup.txt").write_text(f"\n{text}", encoding, newline="\r\n")
    assert qd("import", str(tmp_path / "backup.txt")) == 0
    assert list(checks(qd.out)) == ["shop"] and qd.out.startswith("# Add these checks to your spec")
    assert "Old: commented out: it is paused" in qd.err and "`qd secrets set shop-x-key-28104`" in qd.err
    assert "1 of 2 monitors" in qd.err and "hunter2" not in qd.out + qd.err


def test_nothing_carried_over_fails_and_shows_why(qd: Qd, tmp_path: Path) -> None:
    (tmp_path / "backup.json").write_text(backup({"active": False}))
    assert qd("import", str(tmp_path / "backup.json")) == 1
    assert checks(qd.out) == {} and "paused" in qd.out


def test_store_secrets_without_a_mesh_fails_and_prints_no_checks(qd: Qd, tmp_path: Path) -> None:
    (tmp_path / "backup.json").write_text(backup({"headers": '{"X-Key": "hunter2"}'}))
    assert qd("import", str(tmp_path / "backup.json"), "--store-secrets") != 0
    assert qd.out == "" and one_line(qd.err)


def test_file_that_is_no_text_gets_what_is_taken(qd: Qd, tmp_path: Path) -> None:
    (tmp_path / "data.tar.gz").write_bytes(b"\x1f\x8b\x08\x00")
    assert qd("import", str(tmp_path / "data.tar.gz")) == 2 and "kuma.db" in one_line(qd.err)


def test_healthy_containers_are_among_the_targets() -> None:
    async def fetch(spec, query):
        healthy = [{"node": "web-1", "name": "app", "kind": "container", "state": "running"}]
        return Listing(healthy if query.all else []).decoded(spec)

    client = Mock(mesh="lab", nodes=AsyncMock(return_value=[]), fetch=fetch)
    assert [row.name for row in asyncio.run(_read_targets(client)).containers] == ["app"]
