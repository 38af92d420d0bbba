"""Finds missing or damaged key files, for `qd doctor` and `qd deploy`.

`python -m tui.deploy.key_check HOME MESH` prints the files that joining the mesh again would repair.
"""

import json
import sys
from collections.abc import Callable, Iterable
from pathlib import Path

from agent.mesh.admission.genesis_file import first_operators
from agent.system.home import Home, read_identity, read_secret
from discovery.errors import LocalError
lazy from agent.mesh.admission.keyring import KeyFile
lazy from agent.system.runtime.event_log import wall_ms


def key_files(home: Home, meshes: Iterable[str]) -> list[tuple[str, Path, Callable[[Path, str], object]]]:
    """Lists the key files needed for `meshes` as (label, path, reader). A reader raises LocalError for an unusable file."""
    found: list[tuple[str, Path, Callable[[Path, str], object]]] = [
        ("backbone key", home.backbone_key_file, read_secret),
        ("client key", home.client_key_file, read_identity),
    ]
    for mesh in meshes:
        found.append((f"key of mesh {mesh}", home.mesh_key_file(mesh), _key_ring))
        found.append((f"identity of mesh {mesh}", home.mesh_identity_file(mesh), read_identity))
    return found


def damaged_keys(home: Home, mesh: str) -> list[str]:
    """Returns the paths of a mesh's missing or unusable key files, including its list of initial operators."""
    found = []
    for label, path, read in key_files(home, [mesh]):
        try:
            read(path, label)
        except LocalError:
            found.append(str(path))
    if not first_operators(home, mesh):
        found.append(str(home.mesh_genesis_file(mesh)))
    return found


def _key_ring(path: Path, label: str) -> object:
    return KeyFile(path, path.parent.name).read(wall_ms())


if __name__ == "__main__":
    sys.stdout.write(json.dumps(damaged_keys(Home.open(sys.argv[1]), sys.argv[2])))
