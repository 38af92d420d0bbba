"""The key files of a home, for `qd doctor`. `qd deploy` runs this module on a host, with a home and a mesh as arguments:
it then prints the files that a new invitation would repair."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Iterable
from pathlib import Path

from agent.process.home import Home, read_identity, read_secret
from discovery.errors import LocalError


def key_files(home: Home, meshes: Iterable[str]) -> list[tuple[str, Path, Callable[[Path, str], object]]]:
    """Returns the keys that a home gets when it joins these meshes: name, file, and a reader that raises LocalError."""
    found: list[tuple[str, Path, Callable[[Path, str], object]]] = [
        ("backbone key", home.backbone_key_file, read_secret),
        ("client key", home.client_key_file, read_identity),
    ]
    for mesh in meshes:
        found.append((f"key of mesh {mesh}", home.mesh_key_file(mesh), _key_ring))
        found.append((f"identity of mesh {mesh}", home.mesh_identity_file(mesh), read_identity))
    return found


def damaged_keys(home: Home, mesh: str) -> list[str]:
    """Returns the paths of the keys that are missing or can't be used."""
    found = []
    for what, path, read in key_files(home, [mesh]):
        try:
            read(path, what)
        except LocalError:
            found.append(str(path))
    return found


def _key_ring(path: Path, what: str) -> object:
    from agent.mesh.admission.keyring import KeyFile
    from agent.process.event_log import wall_ms

    return KeyFile(path, path.parent.name).read(wall_ms())


if __name__ == "__main__":
    sys.stdout.write(json.dumps(damaged_keys(Home.open(sys.argv[1]), sys.argv[2])))
