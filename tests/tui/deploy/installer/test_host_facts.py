"""Tests records, checksums and the detection of other agents."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from tests.tui.deploy.fake_host import FakeHost, write
from tests.tui.deploy.test_deploy import RECORD
from tui.deploy.installer import agent_service, host_facts
from tui.deploy.installer.host_facts import (
    CHECKSUMS,
    damaged_file,
    other_agents,
    other_owner,
    valid_record,
    version_number,
    write_checksums,
)


def test_release_number_may_contain_a_dash() -> None:
    assert version_number("1.0-rc1-abcd") == "1.0-rc1"


def test_record_needs_each_key_as_a_string() -> None:
    assert valid_record(RECORD) == RECORD
    for damaged in ([], *(RECORD | {key: 1} for key in RECORD)):
        assert valid_record(damaged) is None


@pytest.mark.parametrize(
    ("own_id", "machine_id", "name", "owner"),
    [
        ("a", "a", "db", ""),
        ("a", "b", "web", ""),
        ("a", "b", "db", "db"),
        ("", "", "db", "db"),
        ("a", "b", None, ""),
    ],
)
def test_other_owner_shares_neither_id_nor_name(
    own_id: str, machine_id: str, name: str | None, owner: str
) -> None:
    assert (
        other_owner({"machine_id": machine_id, "hostname": name}, {"machine_id": own_id, "hostname": "web"})
        == owner
    )


def test_checksums_cover_links_the_execute_bit_and_the_uploaded_bytecode(tmp_path: Path) -> None:
    program = write(tmp_path / "bin/qd")
    bytecode = write(tmp_path / "a.pyc")
    link = tmp_path / "python"
    link.symlink_to("missing")
    assert damaged_file(tmp_path) == CHECKSUMS
    write_checksums(tmp_path, {})
    program.chmod(0o700)
    assert damaged_file(tmp_path) == "bin/qd"
    program.chmod(0o400)
    write(tmp_path / "later.pyc")
    assert damaged_file(tmp_path) == ""
    bytecode.write_text("changed")
    assert damaged_file(tmp_path) == "a.pyc"
    bytecode.write_text("")
    link.unlink()
    assert damaged_file(tmp_path) == "python"


def test_agent_in_the_private_folder_of_a_nameless_user_is_listed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    host = FakeHost(tmp_path)
    host.add_process("init")
    host.add_process("python3", "/private/current/bin/qd-agent", "--name", "db")
    real_stat = Path.stat

    def stat(path: Path, **options: bool) -> object:
        if path.name == "qd-agent":
            raise PermissionError
        return real_stat(path, **options)

    monkeypatch.setattr(Path, "stat", stat)
    monkeypatch.setattr(host_facts, "pwd", Mock(getpwuid=Mock(side_effect=KeyError)))
    for module in (agent_service, host_facts):
        monkeypatch.setattr(module, "Path", host.path)
    assert other_agents(host.code) == [
        {"user": str(tmp_path.stat().st_uid), "mesh": None, "node": "db", "deployed": False}
    ]
