"""Damages the files of a real agent. Either it recovers, or `qd status` says what was lost and how to restore it."""

import os
import random
import re
import shutil
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from agent.chain.admin.access_record import signed_record
from agent.mesh.admission.access_file import AccessFile
from agent.secrets.envelope import unseal
from agent.system.home import read_identity
from agent.system.runtime.event_log import wall_ms
from tests.fleet.alert_receiver import AlertReceiver
from tests.fleet.harness import Agent, Fleet
from tests.fleet.machines import MESH, Site, fingerprint, lock_out, role_at, wait_for_role
from tests.fleet.node_files import node_folder
from tests.fleet.test_secrets import set_secret, values_on
from tests.waiting import eventually, wait_until

pytestmark = pytest.mark.fleet

SECTOR_BYTES = 512
SAMPLED_FILES = 6
TEMPORARY = re.compile(r"\.db|/code/|/commands/|/heartbeats/|\.tmp$")
SPEC = """
[[check]]
name = "backup"
heartbeat = "1h"
"""


def zero_first_sector(path: Path) -> None:
    with path.open("r+b") as file:
        file.write(bytes(min(SECTOR_BYTES, path.stat().st_size)))


DAMAGES: dict[str, Callable[[Path], None]] = {
    "deleted": Path.unlink,
    "truncated": lambda path: os.truncate(path, path.stat().st_size // 2),
    "zeroed": zero_first_sector,
}
ONLY_COPIES = {
    "secrets": "`qd (secrets set db|contacts add phone URL)`",
    "blobs": "`qd put",
    "names": "`qd put",
}
"""The command that restores a file of which a single host has no other copy, by its folder."""


def run(fleet: Fleet, *words: str) -> None:
    done = fleet.qd(*words)
    assert done.returncode == 0, done.stderr


def set_up(fleet: Fleet, contact_url: str, *names: str) -> Agent:
    """Starts a mesh with a check, a contact, a secret, a silence, a tag and a file, and returns its first agent."""
    agents = fleet.boot(*names)
    spec = fleet.home / "spec.toml"
    spec.write_text(SPEC)
    run(fleet, "contacts", "add", "phone", contact_url, "--no-test")
    assert set_secret(fleet, "db", b"hunter2").returncode == 0
    run(fleet, "apply", str(spec), "--yes")
    run(fleet, "silence", "checks", "--for", "1d")
    run(fleet, "tag", names[0], "rack=3")
    run(fleet, "put", str(spec), "--name", "notes", "--replicas", str(len(names)))
    wait_until(lambda: all(len(values_on(agent)) == 2 for agent in agents), "all hosts have both values")
    return agents[0]


def stored_data(fleet: Fleet, agent: Agent) -> dict[str, Any]:
    """Returns what operators have stored, as this agent sees it."""
    data: dict[str, Any] = {
        command: [row[key] for row in fleet.qd_json(command, "--via", agent.name)]
        for command, key in (("checks", "name"), ("contacts", "name"), ("secrets", "name"), ("specs", "id"))
    }
    audit = fleet.qd_json("audit", "--via", agent.name)
    only_in_journal = ("put", "run")
    data["commands"] = {row["op_id"] for row in audit if row["op"] not in only_in_journal}
    own_row = fleet.rows(agent)[agent.name]
    return data | {"id": own_row["id"], "tags": own_row["tags"]}


def decrypted_values(folder: Path) -> set[bytes]:
    key = read_identity(folder / "identity_ed25519", "node key")
    return {unseal(path.read_bytes(), key) for path in folder.glob("secrets/[!.]*")}


def one_file_of_each_kind(folder: Path, rng: random.Random) -> list[Path]:
    """Returns the files of a folder, but only one of those that differ in a number or hash, and of the copied code."""
    by_kind: dict[str, list[Path]] = {}
    for path in sorted(folder.rglob("*")):
        if path.is_file():
            kind = re.sub(r"^code/.*|[0-9a-f]{16,}|\d+$", "*", str(path.relative_to(folder)))
            by_kind.setdefault(kind, []).append(path)
    return [rng.choice(paths) for paths in by_kind.values()]


def restart(agent: Agent) -> None:
    agent.stop()
    agent.start().wait("node.ready")


def kill(agent: Agent) -> None:
    agent.signal(signal.SIGKILL)
    agent.wait_exit()


@pytest.mark.parametrize(
    ("hosts", "damage"),
    [
        ("a", None),
        *(
            pytest.param(hosts, damage, marks=pytest.mark.soak)
            for hosts in ("a", "abc")
            for damage in DAMAGES
        ),
    ],
)
def test_each_damaged_file_is_recovered_or_its_loss_is_reported(
    fleet: Fleet, tmp_path: Path, rng: random.Random, hosts: str, damage: str | None
) -> None:
    agent = set_up(fleet, "json://127.0.0.1:9/", *hosts)
    # These leave further kinds of file.
    assert set_secret(fleet, "db", b"the next password").returncode == 0
    fleet.qd("run", "--yes", agent.name, "--", "false")
    wait_until(
        lambda: fleet.qd("heartbeat", "backup", "--via", agent.name).returncode == 0, "the job reports"
    )
    folder = node_folder(fleet, agent)
    wait_until(
        lambda: len(values_on(agent)) == 2 and (folder / "deleted_secrets").exists(), "the old value is gone"
    )
    expected = stored_data(fleet, agent)
    values = decrypted_values(folder)
    value_files = values_on(agent)
    restart(agent)
    kill(agent)  # leaves the write-ahead logs
    files = one_file_of_each_kind(folder, rng)
    if damage is None:
        files = rng.sample(files, SAMPLED_FILES)
    snapshot = shutil.copytree(folder, tmp_path / "snapshot", ignore=shutil.ignore_patterns("socket"))

    def assert_recovered_or_reported(path: Path) -> None:
        assert stored_data(fleet, agent) == expected
        status = fleet.qd("status", "--via", agent.name)
        if path.parent.name == "checks":
            assert re.search(rf"checks/{path.name}:\s+damaged\s+or\s+missing", status.stdout), status.stdout
        restore_command = ONLY_COPIES.get(path.parent.name) if hosts == "a" else None
        if restore_command:
            assert status.returncode == 1 and re.search(f"lost.*{restore_command}", status.stdout)
            assert values_on(agent) >= value_files - {path.name}
        else:
            assert decrypted_values(folder) == values and "stored data" not in status.stdout
            assert fleet.qd("get", "notes", "-o", "-", "--via", agent.name).stdout == SPEC

    for path in files:
        name = damage or rng.choice(list(DAMAGES))
        print(f"{path.relative_to(folder)} is {name}")
        DAMAGES[name](path)
        agent.start().wait("node.ready")
        eventually(lambda path=path: assert_recovered_or_reported(path), 45)
        kill(agent)
        intact = {each.name for each in files if each != path and not TEMPORARY.search(str(each))}
        assert intact <= {each.name for each in folder.rglob("*")}  # perhaps in the quarantine
        shutil.rmtree(folder)
        shutil.copytree(snapshot, folder)


def test_damaged_access_file_of_a_lone_host_lets_no_revoked_key_or_removed_host_in(site: Site) -> None:
    web_1, web_2 = site.deploy("web-1", "web-2")
    bob, eve = site.new_key("bob"), site.new_key("eve")
    for key in (bob, eve):
        site.desk.grant(key, "admin")
    web_2.own.stop()
    lock_out(site.desk, "forget", "web-2")
    site.desk.ok("operators", "revoke", "bob", "--yes")
    # A revocation that the host gets only in an exchange isn't in its admin chain.
    fields = {"fingerprint": fingerprint(eve), "last": [wall_ms(), 0, "0" * 16, 0]}
    record = signed_record(read_identity(site.desk.key, "key"), "revoke_operator", MESH, fields, wall_ms())
    assert AccessFile(site.desk.files, MESH).add([record]).added
    site.desk.ok("nodes")
    wait_for_role([web_1.own], eve, None)
    file = AccessFile(web_1.files, MESH)
    removed_key = web_2.files.node_dir(MESH, "web-2") / "identity_ed25519"

    for damage in DAMAGES.values():
        web_1.own.stop()
        before = file.read()
        damage(file.path)
        web_1.own.start().wait("node.ready")
        # Only logins are tried, because any `qd` command would bring the records back.
        assert [role_at(web_1.own, key) for key in (bob, eve, site.desk.key)] == [None, None, "admin"]
        assert role_at(web_1.own, removed_key, "member") is None
        wait_until(lambda before=before: file.read().ids == before.ids, "the file is restored")


def lose(agent: Agent, pattern: str) -> None:
    agent.stop()
    for path in node_folder(agent.fleet, agent).glob(pattern):
        zero_first_sector(path)
    agent.start().wait("node.ready")


def status_text(fleet: Fleet, exit_status: int) -> str:
    def read() -> str:
        status = fleet.qd("status")
        assert status.returncode == exit_status, status.stdout
        return " ".join(status.stdout.split())

    return eventually(read)


def test_loss_of_both_copies_notifies_and_is_reported_until_all_is_restored(fleet: Fleet) -> None:
    with AlertReceiver() as phone:
        agent = set_up(fleet, phone.url, "a")
        files = values_on(agent)
        lose(agent, "chains*.db")
        phone.wait("stored data on a was lost")
        restart(agent)
        text = status_text(fleet, 1)
        for part in (
            "check backup",
            f"qd apply {fleet.home}/config/specs/alpha.toml",
            "contact phone",
            "secret db",
        ):
            assert part in text
        assert [row["name"] for row in fleet.qd_json("checks")] == ["backup"]

        other = fleet.home / "other.toml"
        other.write_text(SPEC.replace("backup", "other"))
        run(fleet, "apply", str(other), "--yes")
        (saved,) = re.findall(r"`qd apply (\S+)`", status_text(fleet, 1))
        assert Path(saved).read_text() == SPEC and values_on(agent) == files

        run(fleet, "contacts", "add", "phone", phone.url, "--no-test")
        run(fleet, "apply", saved, "--yes")
        wait_until(lambda: "the spec" not in status_text(fleet, 1), "only the secret is lost")
        assert set_secret(fleet, "db", b"new").returncode == 0
        status_text(fleet, 0)
        phone.wait("stored data on a was restored", "over")


def test_deleted_check_history_is_reported_by_one_process(fleet: Fleet) -> None:
    agent = set_up(fleet, "json://127.0.0.1:9/", "a")
    agent.stop()
    shutil.rmtree(node_folder(fleet, agent) / "checks")
    agent.start().wait("node.ready")
    wait_until(lambda: "checks/history: damaged or missing" in status_text(fleet, 1), "the loss is reported")
    restart(agent)
    assert "missing" not in status_text(fleet, 0)


def test_check_that_is_added_after_a_loss_restores_the_earlier_ones(fleet: Fleet) -> None:
    lose(set_up(fleet, "json://127.0.0.1:9/", "a"), "chains*.db")
    run(fleet, "checks", "add", "shop", "http://127.0.0.1:9/", "--yes")
    assert {row["name"] for row in fleet.qd_json("checks")} == {"backup", "shop"}
    wait_until(lambda: "the spec" not in status_text(fleet, 1), "only the contact and the secret are lost")


@pytest.mark.parametrize("pattern", ["chains*.db", "*.db", "secrets/*"])
def test_accepted_loss_ends_the_problem_for_good_and_deletes_nothing(fleet: Fleet, pattern: str) -> None:
    agent = set_up(fleet, "json://127.0.0.1:9/", "a")
    files = values_on(agent)
    lose(agent, pattern)
    assert "`qd ack data-loss`" in status_text(fleet, 1)
    run(fleet, "ack", "data-loss")
    status_text(fleet, 0)
    restart(agent)
    status_text(fleet, 0)
    assert values_on(agent) == files
