"""Decides which other meshes may read this mesh.

A mesh has access if it is configured on this machine and was created by the same operators, or if the file
`authorized_meshes` lists its identity key:

    environment="QD_ROLE=observe" ssh-ed25519 AAAA… beta

The role limits what that mesh's nodes may read. An op is authorized by its own signature, whichever mesh forwards it. A
mesh without access gets only this mesh's summary.
"""

import logging
import time
from collections.abc import Callable
from typing import cast

from agent.mesh.admission.genesis_file import first_operators
from agent.protocol.ops.operators_file import Operators
from agent.system.home import Home
from discovery.identity import openssh_pub
from discovery.links.limits import Role

logger = logging.getLogger(__name__)


MAX_AGE_S = 1.0
"""Time for which the list of this machine's meshes is cached."""
UNKNOWN_KEY_MAX_AGE_S = 0.1
"""Shorter cache time for looking up an unknown key, whose mesh may have just been created."""


class AuthorizedMeshes:
    """Determines the role that another mesh has in this mesh, from the other mesh's public key."""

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
            logger.debug("mesh login refused: the key is this mesh's own identity")
            return None
        if name is not None and self._has_same_founders(name):
            return "observe"
        operator = self._file.lookup(key_line, peer, now_ms)
        return None if operator is None else cast("Role", operator.role)

    def _has_same_founders(self, other: str) -> bool:
        """Returns True if every founding operator of `other`, a mesh on this machine, also founded this node's mesh.

        Joining a colleague's mesh must not let the colleague read this mesh.
        """
        other_founders = first_operators(self._home, other).keys()
        return bool(other_founders) and other_founders <= first_operators(self._home, self._mesh).keys()

    def home_meshes(self, max_age_s: float = MAX_AGE_S) -> dict[bytes, str]:
        """Returns the names of the meshes configured on this machine, by public key.

        The result is cached for `max_age_s`.
        """
        now = self._monotonic()
        if now - self._read_at >= max_age_s:
            self._read_at = now
            self._home_meshes = {}
            for mesh in self._home.meshes():
                path = self._home.mesh_identity_file(mesh)
                try:
                    line = path.with_name(path.name + ".pub").read_text(encoding="ascii")
                except OSError, UnicodeDecodeError:
                    continue
                pub = openssh_pub(line.strip())
                if pub:
                    self._home_meshes[pub] = mesh
        return self._home_meshes

    @property
    def problems(self) -> list[str]:
        """The errors in `authorized_meshes`, for `qd doctor`. A missing file isn't an error."""
        if not self._file.path.exists():
            return []
        return [str(problem) for problem in self._file.problems]
