"""Tests of what a root agent adopts from the home of a read-only agent."""

import contextlib
import errno
import os
import shutil
import sqlite3
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from agent.chain.admin.access_record import AccessRecord, read_entry, signed_record
from agent.chain.admin.access_set import AccessSet
from agent.chain.admin.membership import InheritedMember
from agent.chain.journal.journal import Journal, read_facts
from agent.chain.replication import feed_tables
from agent.mesh.admission.access_file import AccessFile
from agent.mesh.admission.bootstrap import add_operator, create_mesh
from agent.system.home import Home
from agent.system.runtime.event_log import wall_ms
from discovery.errors import LocalError
from discovery.identity import Identity
from discovery.sshkey import pub_fingerprint
from tests.tui.deploy.fake_host import write
from tui.deploy.installer.mode_switch import save_checksums
from tui.deploy.reclaim_home import TrustedAccess, reclaim_home

STOLEN, NEW = Identity.generate(), Identity.generate()


def new_key() -> str:
    return Identity.generate().pub_openssh("somebody")


@pytest.fixture
def home(tmp_path: Path) -> Home:
    """Returns the home of a host that has just become read-only. Root's copy is in the folder `copy`."""
    home = Home.open(tmp_path / "home")
    create_mesh(home, "lab")
    home.mesh_genesis_file("lab").write_text(f'environment="QD_ROLE=admin" {new_key()}\n')
    add_operator(home, new_key(), "admin", "former colleague")
    write(home.config / "config.toml", 'max_role = "operate"\n')
    write(home.node_dir("lab", "nas") / "lock")
    shutil.copytree(home.config, tmp_path / "copy/config")
    return home


def reclaim(tmp_path: Path, **trusted: Any) -> list[str]:
    return reclaim_home(tmp_path / "home", tmp_path / "copy", "lab", "nas", TrustedAccess(**trusted))


def test_untouched_home_only_gets_new_own_keys(home: Home, tmp_path: Path) -> None:
    public_file = home.config / "operator_ed25519.pub"
    old_key = public_file.read_text().split()[1]

    assert reclaim(tmp_path) == []

    assert old_key not in home.operators_file.read_text()
    assert public_file.read_text().split()[1] in home.operators_file.read_text()
    assert "former colleague" in home.operators_file.read_text()


def test_agents_own_readings_are_deleted_without_a_notice(home: Home, tmp_path: Path) -> None:
    names = ("host.state", "host.state.recent", "patches.json", "refresh.json")
    paths = [write(home.state / "lab" / name, "forged") for name in names]

    assert reclaim(tmp_path) == []

    assert not any(path.exists() for path in (*paths, tmp_path / "home/untrusted"))


def test_changed_configuration_is_named_and_set_aside(home: Home, tmp_path: Path) -> None:
    genesis = home.mesh_genesis_file("lab").read_text()
    write(home.config / "config.toml", 'update_command = "id"\n')
    write(home.operators_file, new_key())
    write(home.mesh_genesis_file("lab"), new_key())

    (notice,) = reclaim(tmp_path)

    assert "authorized_operators, config.toml, meshes/lab/genesis_operators" in notice
    assert (home.config / "config.toml").read_text() == 'max_role = "operate"\n'
    assert home.operators_file.read_text() == "", "neither the added key nor the removed ones"
    assert home.mesh_genesis_file("lab").read_text() == genesis
    assert "update_command" in (tmp_path / "home/untrusted/config.toml").read_text()


def test_first_operators_need_a_trusted_source(home: Home, tmp_path: Path) -> None:
    shutil.rmtree(tmp_path / "copy/config")
    with pytest.raises(LocalError, match="can't be verified"):
        reclaim(tmp_path)
    genesis = f"{new_key()}\n"
    reclaim(tmp_path, genesis=genesis)
    assert home.mesh_genesis_file("lab").read_text() == genesis


def admin_line(key: Identity) -> str:
    return f'environment="QD_ROLE=admin" {key.pub_openssh("ops")}\n'


def revocation(signer: Identity, key: Identity) -> AccessRecord:
    return signed_record(
        signer, "revoke_operator", "lab", {"fingerprint": pub_fingerprint(key.pub)}, wall_ms()
    )


@pytest.fixture
def recovered(home: Home, tmp_path: Path) -> AccessRecord:
    """Root has added the admin NEW since the host became read-only. Returns the record in which NEW revokes STOLEN."""
    Home.open(tmp_path / "copy").mesh_genesis_file("lab").write_text(admin_line(STOLEN))
    home.mesh_genesis_file("lab").write_text(admin_line(STOLEN) + admin_line(NEW))
    record = revocation(NEW, STOLEN)
    AccessFile(home, "lab").add([record])
    return record


@pytest.mark.parametrize("operator_has_it", [False, True])
def test_key_stays_revoked_after_the_recovery_without_a_backup(
    home: Home, tmp_path: Path, recovered: AccessRecord, operator_has_it: bool
) -> None:
    assert reclaim(tmp_path, admins=[pub_fingerprint(NEW.pub)], records=[recovered] * operator_has_it) == []
    assert list(AccessFile(home, "lab").read().state.roster) == [pub_fingerprint(NEW.pub)]


def test_conversion_that_would_lose_a_revocation_is_refused(tmp_path: Path, recovered: AccessRecord) -> None:
    with pytest.raises(LocalError, match="can't be verified"):
        reclaim(tmp_path, records=[recovered])


def test_forged_records_and_members_of_the_agent_are_dropped(
    home: Home, tmp_path: Path, recovered: AccessRecord
) -> None:
    intruder = Identity.generate()
    grant = signed_record(
        intruder, "grant_operator", "lab", {"line": admin_line(intruder).strip()}, wall_ms()
    )
    forged = AccessRecord(grant.message, recovered.signature)
    entries = [read_entry(each, "lab", checked=True) for each in (revocation(STOLEN, NEW), grant, forged)]
    AccessFile(home, "lab").replace(
        AccessSet("lab", "", entries, [InheritedMember(intruder.pub, "extra", 0)])
    )

    reclaim(tmp_path, admins=[pub_fingerprint(NEW.pub)], records=[recovered])

    access = AccessFile(home, "lab").read()
    assert ([entry.record for entry in access.entries], access.state.members) == ([recovered], {})


def test_links_and_stored_commands_are_deleted(home: Home, tmp_path: Path) -> None:
    outside = write(tmp_path / "outside/file", "text")
    outside.chmod(0o644)
    node = home.node_dir("lab", "nas")
    (node / "checks").symlink_to(outside.parent)
    (node / "journal.db").symlink_to(outside)
    (node / "chains.db").hardlink_to(outside)
    os.mkfifo(node / "hardware.json")
    write(node / "jobs/1/round.json")
    write(home.state / "lab/.other/unconfirmed/1/change.json")

    reclaim(tmp_path)

    assert sorted(path.name for path in home.state.rglob("*")) == ["lab", "lock", "nas"]
    assert (outside.read_text(), outside.stat().st_mode & 0o777) == ("text", 0o644)


def test_other_nodes_and_the_admins_files_are_set_aside(home: Home, tmp_path: Path) -> None:
    names = ("backup.tar", "state/shop/nas/identity_ed25519")
    paths = [write(tmp_path / "home" / name, name) for name in names]

    (notice,) = reclaim(tmp_path)

    (folder,) = (tmp_path / "home/untrusted").iterdir()
    assert f"backup.tar, state/shop to {folder}" in notice
    assert all((folder / name).read_text() == name for name in names)
    assert not any(path.exists() for path in paths)


def test_unsigned_state_is_dropped_from_the_databases(home: Home, tmp_path: Path) -> None:
    node = home.node_dir("lab", "nas")
    with Journal(node / "journal.db", Identity.generate()) as journal:
        journal.set("spec", {"text": "[[daemon]]", "alone": True})
        journal.set("last_port", 7420)
        journal.next_start_ms(1_000)  # as if an earlier release had run, whose inventory the agent inherits
    with contextlib.closing(sqlite3.connect(node / "chains.db")) as db, db:
        db.executescript(feed_tables.TABLES)
        db.execute("CREATE TRIGGER again AFTER INSERT ON records BEGIN SELECT 1; END")
        feed_tables.put_note(db, "admin checked", b"everything")
        feed_tables.put_note(db, "user chains", b"retention")

    reclaim(tmp_path)

    assert read_facts(node / "journal.db") == {"last_port": 7420}
    with contextlib.closing(sqlite3.connect(node / "chains.db")) as db:
        assert feed_tables.read_note(db, "admin checked") is None
        assert feed_tables.read_note(db, "user chains") == b"retention"
        assert db.execute("SELECT * FROM sqlite_master WHERE type = 'trigger'").fetchall() == []


def test_snapshots_and_image_records_are_kept_unless_changed(home: Home, tmp_path: Path) -> None:
    node = home.node_dir("lab", "nas")
    kept = [
        write(node / name, "root's")
        for name in ("daemons/a/snapshot", "daemons/a/log", "images/updates.json")
    ]
    changed = write(node / "daemons/b/snapshot", "root's")
    save_checksums(home.state, tmp_path / "copy")
    deleted = [
        write(path, "other") for path in (changed, node / "daemons/c/snapshot", node / "daemons/a/run.json")
    ]

    reclaim(tmp_path)

    assert [path for path in (*kept, *deleted) if path.exists()] == kept


def test_identity_survives_a_backup_with_hard_links(
    home: Home, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tui.deploy.reclaim_home.is_agent_user", lambda uid: True)
    key = write(home.node_dir("lab", "nas") / "identity_ed25519", "key")
    (tmp_path / "backup").hardlink_to(key)

    reclaim(tmp_path)

    assert (key.read_text(), key.stat().st_nlink) == ("key", 1)


@pytest.mark.parametrize("has_own_disk", [False, True])
def test_admins_files_in_the_state_folder_are_set_aside(
    home: Home, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_own_disk: bool
) -> None:
    names = ("state/backup.tar", "state/lab/notes/todo")
    for name in (*names, "state/lost+found/1"):
        write(tmp_path / "home" / name, "mine")
    if has_own_disk:
        monkeypatch.setattr(os, "rename", Mock(side_effect=OSError(errno.EXDEV, "cross-device link")))

    (notice,) = reclaim(tmp_path)

    (folder,) = (tmp_path / "home/untrusted").iterdir()
    assert "state/backup.tar, state/lab/notes" in notice
    assert [(folder / name).read_text() for name in names] == ["mine", "mine"]
    assert (home.state / "lost+found/1").exists()
