"""Other meshes that may read this one: those listed in the file `authorized_meshes`, and those of the same home that the
same operators created.

    environment="QD_ROLE=observe" ssh-ed25519 AAAA… beta

A mesh logs in with its identity key, and its nodes may read what the role allows. An op is judged by its own signature,
whichever mesh forwards it. A mesh that isn't listed gets the summary of this one, and nothing else.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import cast

from agent.core.ops.operators_file import Operators
from agent.mesh.admission.genesis_file import first_operators
from agent.process.home import Home
from discovery.identity import openssh_pub
from discovery.links.limits import Role

MAX_AGE_S = 1.0
"""Greatest age of the list of this home's meshes."""
UNKNOWN_KEY_MAX_AGE_S = 0.1
"""Greatest age of that list for a key that isn't in it: its mesh may have been founded just now."""


class AuthorizedMeshes:
    """Finds the role of another mesh by its identity key."""

    def __init__(self, home: Home, mesh: str, monotonic: Callable[[], float] = time.monotonic) -> None:
        self._home = home
        self._mesh = mesh
        self._file = Operators(home.config / "authorized_meshes")
        self._monotonic = monotonic
        self._read_at = -MAX_AGE_S
        self._home_meshes: dict[bytes, str] = {}

    def role_of(self, key_line: str, pub: bytes, peer: str, now_ms: int) -> Role | None:
        """Returns the role of the mesh with this key, or None if it isn't listed."""
        name = self.home_meshes().get(pub) or self.home_meshes(UNKNOWN_KEY_MAX_AGE_S).get(pub)
        if name == self._mesh:
            # Members log in with their node keys. A host that was locked out still has the mesh's identity key.
            return None
        if name is not None and self._has_same_founders(name):
            return "observe"
        listed = self._file.lookup(key_line, peer, now_ms)
        return None if listed is None else cast("Role", listed.role)

    def _has_same_founders(self, other: str) -> bool:
        """Returns True if the first operators of another mesh of this home are also first operators of this mesh. Joining
        a colleague's mesh must not let the colleague read this one."""
        theirs = first_operators(self._home, other).keys()
        return bool(theirs) and theirs <= first_operators(self._home, self._mesh).keys()

    def home_meshes(self, age_s: float = MAX_AGE_S) -> dict[bytes, str]:
        """Returns the meshes whose keys this home holds, as identity key → name, read at most `age_s` ago."""
        now = self._monotonic()
        if now - self._read_at >= age_s:
            self._read_at = now
            self._home_meshes = {}
            for mesh in self._home.meshes():
                path = self._home.mesh_identity_file(mesh)
                try:
                    line = path.with_name(path.name + ".pub").read_text(encoding="ascii")
                except (OSError, UnicodeDecodeError):
                    continue
                if pub := openssh_pub(line.strip()):
                    self._home_meshes[pub] = mesh
        return self._home_meshes

    @property
    def problems(self) -> list[str]:
        """Errors in the file, for `qd doctor`. A missing file is no error."""
        missing = not self._file.path.exists()
        return [] if missing else [str(p) for p in self._file.problems]
