"""Tests that an upgrade disables the operator keys that released versions copied between hosts, and locks nobody out."""

import json
from contextlib import ExitStack
from pathlib import Path

import pytest

from agent.system.home import make_identity
from agent.system.home.own_keys import back_up, public_file
from tests.fleet.harness import Fleet
from tests.fleet.machines import fingerprint, role_at
from tests.stored.deployed import (
    COPIED_KEY,
    COPYING_RELEASES,
    DESK,
    HOSTS,
    LAYOUTS,
    LOCAL_KEY,
    MESH,
    DeployedMesh,
    open_deployed,
)
from tests.stored.releases import released_code
from tests.waiting import wait_until

pytestmark = pytest.mark.fleet

FOUNDER = "ops1@desk"
REPAIRED = {
    "from-desk": {
        "web-1": {FOUNDER: "admin", "root@web-1": "admin", COPIED_KEY: "operate"},
        "web-2": {FOUNDER: "admin", "root@web-2": "admin"},
        "web-3": {FOUNDER: "admin", "root@web-3": "admin", LOCAL_KEY: "admin"},
    },
    "from-first-host": {
        "web-1": {"root@web-1": "admin", COPIED_KEY: "operate"},
        "web-2": {"root@web-1": "admin", "root@web-2": "admin"},
        "web-3": {"root@web-1": "admin", "root@web-3": "admin", LOCAL_KEY: "admin"},
    },
}
"""The role of each key that a host accepts after the upgrade, by layout and host."""
DISABLED = "operators.disabled"


@pytest.fixture(scope="module")
def previous(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Returns the code of the release from which a mesh can be upgraded one host at a time."""
    return released_code()


def roles(mesh: DeployedMesh, host: str) -> dict[str, str]:
    """Logs in to a host with every key, and returns the roles of those that it accepts."""
    found = {name: role_at(mesh.agents[host], key) for name, key in mesh.keys.items()}
    return {name: role for name, role in found.items() if role}


def wait_for_roles(mesh: DeployedMesh, host: str, expected: dict[str, str]) -> None:
    wait_until(lambda: roles(mesh, host) == expected, lambda: f"{host}: {roles(mesh, host)} is {expected}")


def backups(mesh: DeployedMesh, host: str) -> list[bytes]:
    path = mesh.operators_file(host)
    return [backup.read_bytes() for backup in path.parent.glob(f"{path.name}.former-*")]


def access_failures(mesh: DeployedMesh, via: str) -> list[str]:
    """Returns the failed checks of access in `qd doctor`, as seen from the desk."""
    done = mesh.qd(DESK, "doctor", "--json", "--via", mesh.address(via))
    checks = [check for check in json.loads(done.stdout)["checks"] if check["what"] == "access"]
    assert checks, done.stdout
    failures = [check["text"] for check in checks if check["ok"] is False]
    assert done.returncode == 1 or not failures
    return failures


def invitation(mesh: DeployedMesh, machine: str, via: str, code: Path | None = None) -> str:
    done = mesh.qd(machine, "invite", "--json", "--via", mesh.address(via), code=code)
    assert done.returncode == 0, done.stderr
    return str(json.loads(done.stdout)["token"])


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("version", COPYING_RELEASES)
def test_upgrade_disables_the_copied_keys_and_keeps_all_others(
    tmp_path: Path, version: str, layout: str
) -> None:
    with open_deployed(version, tmp_path, layout) as mesh:
        original = mesh.operators_file("web-3").read_bytes()
        mesh.start()
        for host in HOSTS:
            wait_for_roles(mesh, host, REPAIRED[layout][host])

        assert fingerprint(mesh.keys[COPIED_KEY]) in mesh.agents["web-3"].wait(DISABLED)["keys"]
        assert backups(mesh, "web-3") == [original]
        admin = DESK if layout == "from-desk" else "web-1"
        done = mesh.qd(admin, "run", "--via", mesh.address("web-1"), *HOSTS, "--yes", "--", "true")
        assert done.returncode == 0, done.stdout + done.stderr


def test_copied_keys_are_disabled_once_and_stay_so_after_a_rollback(tmp_path: Path, previous: Path) -> None:
    repaired = REPAIRED["from-desk"]
    with open_deployed("0.6.0", tmp_path) as mesh:
        mesh.start("web-2", "web-3")
        wait_for_roles(mesh, "web-3", repaired["web-3"])
        mesh.agents["web-2"].stop()
        mesh.agents["web-3"].wait("node.evicted", node="web-2")
        listed = mesh.qd(DESK, "operators", "--all", "--json", "--via", mesh.address("web-3"))
        rows = {(row["node"], row["comment"]) for row in json.loads(listed.stdout)}
        assert rows == {(None, FOUNDER), ("web-3", "root@web-3"), ("web-3", LOCAL_KEY)}
        assert "web-2" in listed.stderr, "the offline host is named"

        mesh.start("web-3", code=previous)
        assert roles(mesh, "web-3") == repaired["web-3"]

        # A person enables one of the lines again.
        path = mesh.operators_file("web-3")
        rows_of_file = path.read_text().splitlines()
        enabled = [
            row[row.index("environment=") :] if row.endswith(COPIED_KEY) else row for row in rows_of_file
        ]
        path.write_text("\n".join(enabled) + "\n")
        mesh.start("web-3")
        assert access_failures(mesh, "web-3") == []
        assert roles(mesh, "web-3") == repaired["web-3"] | {COPIED_KEY: "operate"}
        assert path.read_text().splitlines() == enabled
        assert len(backups(mesh, "web-3")) == 1
        assert mesh.agents["web-3"].of(DISABLED) == []


def test_second_block_loses_host_keys_and_doctor_fails_until_the_rest_is_decided(tmp_path: Path) -> None:
    with open_deployed("0.6.0", tmp_path) as mesh:
        # web-1 has joined again, through web-3. That appended the header and the lines that web-1 lacked.
        path = mesh.operators_file("web-1")
        own_rows = path.read_text().splitlines(keepends=True)
        header, *inviter_rows = mesh.operators_file("web-3").read_text().splitlines(keepends=True)
        path.write_text("".join([*own_rows, header, *(row for row in inviter_rows if row not in own_rows)]))
        # Nothing distinguishes this line from the copied ones before it.
        mesh.keys["appended"] = tmp_path / "appended"
        make_identity(mesh.keys["appended"], "appended")
        with path.open("a") as file:
            file.write(f'environment="QD_ROLE=observe" {public_file(mesh.keys["appended"]).read_text()}')

        mesh.start("web-3", "web-2", "web-1")

        decided = REPAIRED["from-desk"]["web-1"] | {"appended": "observe"}
        wait_for_roles(mesh, "web-1", decided | {LOCAL_KEY: "admin"})
        failures = access_failures(mesh, "web-2")
        assert len(failures) == 2
        assert f"web-1 accepts {LOCAL_KEY}" in "".join(failures)
        assert "web-1 accepts appended" in "".join(failures)

        delete_rows(path, f" {LOCAL_KEY}")
        wait_until(lambda: len(access_failures(mesh, "web-2")) == 1, "the deleted line is no failure")
        delete_rows(path, "may have copied")
        wait_until(lambda: not access_failures(mesh, "web-2"), "the kept line is no failure")
        assert roles(mesh, "web-1") == decided


def delete_rows(path: Path, text: str) -> None:
    rows = path.read_text().splitlines(keepends=True)
    path.write_text("".join(row for row in rows if text not in row))


def test_copied_keys_stay_until_the_mesh_has_an_unexpired_admin(tmp_path: Path) -> None:
    with open_deployed("0.6.0", tmp_path) as mesh:
        genesis = mesh.homes["web-2"] / "config" / "meshes" / MESH / "genesis_operators"
        genesis.write_text(f'expiry-time="20200101Z",{genesis.read_text()}')
        mesh.start("web-2")
        assert "no unexpired admin" in "".join(access_failures(mesh, "web-2"))
        assert roles(mesh, "web-2")["root@web-1"] == "admin"

        # This is the fix that `qd doctor` names.
        with genesis.open("a") as file:
            file.write(f'environment="QD_ROLE=admin" {public_file(mesh.keys[LOCAL_KEY]).read_text()}')
        mesh.start("web-2")

        wait_for_roles(mesh, "web-2", {"root@web-2": "admin", LOCAL_KEY: "admin"})


def test_file_that_cannot_be_replaced_is_a_failure_until_it_is_repaired(tmp_path: Path) -> None:
    with open_deployed("0.6.0", tmp_path) as mesh:
        # Permissions don't stop root, but a folder in the place of the backup stops everybody.
        path = mesh.operators_file("web-2")
        obstacle = back_up(path)
        obstacle.unlink()
        obstacle.mkdir()
        original = path.read_bytes()
        mesh.start("web-2")

        assert "web-2 accepts root@web-1" in "".join(access_failures(mesh, "web-2"))
        doctor = ("doctor", "--via", mesh.address("web-2"))
        wait_until(lambda: "can't be changed" in mesh.qd(DESK, *doctor).stdout, "doctor gives the reason")
        assert path.read_bytes() == original

        obstacle.rmdir()
        mesh.start("web-2")
        wait_for_roles(mesh, "web-2", REPAIRED["from-desk"]["web-2"])


def test_invitation_by_the_previous_release_copies_no_key(tmp_path: Path, previous: Path) -> None:
    with open_deployed("0.7.0", tmp_path, "from-first-host") as mesh, ExitStack() as stack:
        mesh.homes["new"] = tmp_path / "new"
        mesh.fleets["new"] = stack.enter_context(Fleet(mesh.homes["new"]))

        mesh.start("web-1", "web-2", code=previous)
        joined = mesh.qd("new", "join", invitation(mesh, "web-1", "web-1", previous))
        assert joined.returncode == 0, joined.stderr
        assert COPIED_KEY not in mesh.operators_file("new").read_text()

        mesh.start("new")
        done = mesh.qd("web-1", "cordon", "new", "--yes")
        assert done.returncode == 0, done.stderr
        assert roles(mesh, "new") == {"root@web-1": "admin"}
