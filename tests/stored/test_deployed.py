"""Tests that the meshes that released versions deployed have the expected operator keys, and that they run."""

from pathlib import Path

import pytest

from tests.stored.deployed import COPYING_RELEASES, HOSTS, LAYOUTS, MESH, DeployedMesh, open_deployed
from tests.stored.releases import COMMITS, is_since

CREATED = "the comment of a new file"
COPIED = "the comment above the copied lines"
OPERATORS = {
    "from-desk": {
        "desk": [CREATED, "ops1@desk"],
        "web-1": [COPIED, "ops1@desk", "root@web-1", "ops2"],
        "web-2": [COPIED, "ops1@desk", "root@web-1", "ops2", "root@web-2"],
        "web-3": [COPIED, "ops1@desk", "root@web-1", "ops2", "root@web-2", "root@web-3", "ops3"],
    },
    "from-first-host": {
        "web-1": [CREATED, "root@web-1", "ops2"],
        "web-2": [COPIED, "root@web-1", "root@web-2"],
        "web-3": [COPIED, "root@web-1", "ops2", "root@web-3", "ops3"],
    },
}
FOUNDERS = {"from-desk": "ops1@desk", "from-first-host": "root@web-1"}


def comment_lines(version: str) -> dict[str, str]:
    if is_since(version, "0.3.0"):
        return {
            CREATED: "# Keys that may send commands to these nodes, in the format of OpenSSH's authorized_keys.",
            COPIED: "# Operators of mesh lab, as listed by the node that sent the invitation.",
        }
    return {
        CREATED: "# Who may command the nodes of this home, in the format of OpenSSH's authorized_keys.",
        COPIED: "# Operators of mesh lab, as its inviter listed them.",
    }


def expected_lines(mesh: DeployedMesh, version: str, entries: list[str]) -> list[str]:
    """Returns the line of each entry, which is `CREATED`, `COPIED` or the comment of a key."""
    lines = comment_lines(version)
    for comment, private_key in mesh.keys.items():
        assert private_key.exists()
        key_type, key = Path(f"{private_key}.pub").read_text().split()[:2]
        role = "operate" if comment == "ops2" else "admin"
        lines[comment] = f'environment="QD_ROLE={role}" {key_type} {key} {comment}'
    return [lines[entry] for entry in entries]


@pytest.mark.main_path
@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("version", COPYING_RELEASES)
def test_stored_host_has_the_lines_of_its_inviter_before_its_own_key(
    tmp_path: Path, version: str, layout: str
) -> None:
    with open_deployed(version, tmp_path, layout) as mesh:
        assert mesh.homes.keys() == OPERATORS[layout].keys()
        for machine, entries in OPERATORS[layout].items():
            lines = mesh.operators_file(machine).read_text().splitlines()
            assert lines == expected_lines(mesh, version, entries), machine


@pytest.mark.main_path
@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("version", COMMITS)
def test_stored_genesis_has_only_the_founder(tmp_path: Path, version: str, layout: str) -> None:
    with open_deployed(version, tmp_path, layout) as mesh:
        for machine, home in mesh.homes.items():
            genesis = (home / "config" / "meshes" / MESH / "genesis_operators").read_text()
            assert genesis.splitlines() == expected_lines(mesh, version, [FOUNDERS[layout]]), machine


@pytest.mark.fleet
@pytest.mark.parametrize("version", COMMITS)
def test_desk_commands_all_stored_hosts(tmp_path: Path, version: str) -> None:
    with open_deployed(version, tmp_path) as mesh:
        mesh.start()
        for host in HOSTS:
            done = mesh.qd("desk", "cordon", host, "--yes", "--json", "--via", mesh.address("web-1"))
            assert done.returncode == 0, done.stdout + done.stderr
