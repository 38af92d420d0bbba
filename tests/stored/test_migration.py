"""Tests that the migration of a stored home survives a SIGKILL, a rollback and a disk that refuses writes."""

import contextlib
import shutil
import sqlite3
import subprocess
import sys
from pathlib import Path

import pytest

from agent.chain.journal.journal import PEERS, Journal, read_facts
from agent.migrations import migrate
from agent.system.home import Home, read_identity
from tests.fleet.harness import Fleet
from tests.stored.deployed import HOSTS, MESH, open_deployed
from tests.stored.releases import COMMITS, LATEST_RELEASE, ROOT, released_code
from tests.stored.test_released_homes import unpack_home
from tui.keys.known_hosts import KnownHosts

OLD_PEERS = [["127.0.0.13", 9]]
"""The addresses that web-2 of 0.1.0 has saved."""


def content(home: Path) -> dict[str, object]:
    """Returns the data of a home by path, without temporary files, which nothing reads."""
    found: dict[str, object] = {}
    for path in sorted(home.rglob("*")):
        name = str(path.relative_to(home))
        if path.suffix == ".db":
            with contextlib.closing(sqlite3.connect(path)) as db:
                found[name] = sorted(db.iterdump())
        elif path.is_file() and not name.endswith(("-wal", "-shm", ".tmp", ".new")):
            found[name] = path.read_bytes()
    return found


def kill_at_every_call(home: Path, folder: Path) -> list[Path]:
    """Returns the homes that the killed migrations left, after checking that a second migration completes each."""
    subprocess.run(
        [sys.executable, "-m", "tests.stored.killed_migration", home, folder], cwd=ROOT, check=True
    )
    killed = sorted((folder / "killed").iterdir(), key=lambda path: int(path.name))
    whole = content(folder / "whole")
    for path in killed:
        assert content(folder / path.name) == whole, f"killed at call {path.name}"
    return killed


@pytest.mark.parametrize("version", COMMITS)
def test_killed_migration_of_a_home_is_completed_by_the_next(tmp_path: Path, version: str) -> None:
    assert kill_at_every_call(unpack_home(version, tmp_path), tmp_path / "copies")


@pytest.mark.parametrize("version", [pytest.param("0.1.0", marks=pytest.mark.main_path), *list(COMMITS)[1:]])
def test_killed_migration_of_a_deployed_host_is_completed_by_the_next(tmp_path: Path, version: str) -> None:
    with open_deployed(version, tmp_path) as mesh:
        assert kill_at_every_call(mesh.homes["web-2"], tmp_path / "copies")


def test_killed_migration_of_the_operators_hosts_is_completed_by_the_next(tmp_path: Path) -> None:
    with open_deployed("0.3.0", tmp_path) as mesh:
        desk = Home.open(mesh.homes["desk"])
    desk.mesh_seeds_file(MESH).write_text("127.0.0.11:9\n")
    kill_at_every_call(desk.root, tmp_path / "copies")
    hosts = KnownHosts(Home.open(tmp_path / "copies" / "whole")).of(MESH)
    assert [host.addr for host in hosts] == [("127.0.0.11", 9)]


def test_agent_starts_in_every_state_that_a_killed_migration_leaves(tmp_path: Path) -> None:
    with open_deployed("0.1.0", tmp_path) as mesh:
        killed = kill_at_every_call(mesh.homes["web-2"], tmp_path / "copies")
    # Most calls change no file. The index of a WAL is rebuilt, and a temporary file has a pid in its name.
    by_files = {
        tuple(
            path.read_bytes()
            for path in sorted(home.rglob("*"))
            if path.is_file() and path.suffix != ".db-shm"
        ): home
        for home in killed
    }
    assert len(by_files) > 3
    for home in by_files.values():
        with Fleet(home) as fleet:
            agent = fleet.agent("web-2", mesh=MESH).start()
            agent.wait("node.ready")
            assert not [event for event in agent.events if "damaged" in event["kind"]]
        assert saved_peers(home) == OLD_PEERS, home.name


def saved_peers(home: Path) -> list[list[object]]:
    return [entry[:2] for entry in read_facts(home / "state" / MESH / "web-2" / "journal.db")[PEERS]]


@pytest.mark.main_path
@pytest.mark.parametrize("version", COMMITS)
def test_second_migration_writes_nothing(tmp_path: Path, version: str) -> None:
    with open_deployed(version, tmp_path) as mesh:
        home = mesh.homes["web-2"]
    folders = (home / "config", home / "state" / MESH / "web-2")

    def migrate_and_stat() -> dict[Path, tuple[int, int]]:
        for folder in folders:
            migrate(folder)
        files = [
            path for path in home.rglob("*") if path.is_file() and not path.name.endswith(("-wal", "-shm"))
        ]
        return {path: (path.stat().st_ino, path.stat().st_mtime_ns) for path in files}

    assert migrate_and_stat() == migrate_and_stat()


@pytest.mark.main_path
def test_old_data_that_is_written_after_a_migration_is_migrated_too(tmp_path: Path) -> None:
    with open_deployed("0.1.0", tmp_path) as mesh:
        home = mesh.homes["web-2"]
    folder = home / "state" / MESH / "web-2"
    migrate(folder)
    with Journal(folder / "journal.db", read_identity(folder / "identity_ed25519", "key")) as journal:
        journal.set("remembered", [["127.0.0.14", 9]])

    migrate(folder)

    assert saved_peers(home) == [*OLD_PEERS, ["127.0.0.14", 9]]


@pytest.mark.main_path
def test_migration_that_cannot_write_changes_nothing_and_is_repeated(tmp_path: Path) -> None:
    with open_deployed("0.1.0", tmp_path) as mesh:
        home = mesh.homes["web-2"]
    folder = home / "state" / MESH / "web-2"
    before = content(shutil.copytree(home, tmp_path / "before"))
    # A limit on the size of files also stops root.
    program = (
        "import pathlib, resource, sys; from agent.migrations import migrate;"
        "resource.setrlimit(resource.RLIMIT_FSIZE, (0, 0)); migrate(pathlib.Path(sys.argv[1]))"
    )
    subprocess.run([sys.executable, "-c", program, folder], cwd=ROOT, check=True, capture_output=True)
    assert content(home) == before

    migrate(folder)

    assert saved_peers(home) == OLD_PEERS


@pytest.mark.parametrize("version", ["0.1.0", LATEST_RELEASE])
def test_previous_release_reads_the_migrated_homes_after_a_rollback(tmp_path: Path, version: str) -> None:
    previous = released_code()
    with open_deployed(version, tmp_path) as mesh:
        was_cordoned = False
        for code in (None, previous, None):
            for agent in mesh.agents.values():
                agent.stop()
            mesh.start(code=code)
            via = ("--via", mesh.address("web-1"))
            assert mesh.fleets["web-2"].rows(mesh.agents["web-2"])["web-2"]["cordoned"] is was_cordoned
            done = mesh.qd(
                "desk", "uncordon" if was_cordoned else "cordon", "web-2", "--yes", *via, code=code
            )
            assert done.returncode == 0, done.stdout + done.stderr
            was_cordoned = not was_cordoned
            for host in HOSTS:
                assert not [event for event in mesh.agents[host].events if "damaged" in event["kind"]]
