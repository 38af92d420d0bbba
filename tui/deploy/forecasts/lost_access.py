"""Predicts which operator keys lose access when an upgrade disables a host's copied `authorized_operators` lines.

The prediction uses the rules of the agent's migration, and does no I/O.
"""

import logging
from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

from agent.chain.admin.genesis import initial_state
from agent.mesh.access.key_policy import AcceptedKeys, accepted_keys, has_admin
from agent.migrations.copied_lines import KnownCopies, find_copied
from agent.protocol.lists.operators import roster_lines
from agent.protocol.ops.message import ROLES
from agent.protocol.ops.operator_lines import Line, parse_operators
from discovery.errors import LocalError
from tui.deploy.installer.host_facts import OperatorFiles
from tui.deploy.mesh.mesh_view import MeshView

logger = logging.getLogger(__name__)


class AccessChange(NamedTuple):
    """The keys that one host accepts before and after its upgrade."""

    before: AcceptedKeys
    after: AcceptedKeys
    at_worst: AcceptedKeys
    """Like `after`, if all undecided lines turn out to be copies."""
    now_ms: int

    def lost(self) -> list[Line]:
        """Returns the `authorized_operators` lines whose keys are demoted or lose all access in the upgrade."""
        return [line for line in self.before.local if self._loses_role(line, self.after)]

    def undecided(self) -> list[Line]:
        """Returns the `authorized_operators` lines whose keys keep their role in the upgrade, but may lose it later.

        They lose the role if it turns out that the line was copied from another machine.
        """
        lost = self.lost()
        return [
            line for line in self.before.local if self._loses_role(line, self.at_worst) and line not in lost
        ]

    def may_demote(self, fingerprints: Collection[str]) -> bool:
        """Returns True if the upgrade may lower the highest role that any of these operator keys has."""
        return self._rank(fingerprints, self.at_worst) < self._rank(fingerprints, self.before)

    def _loses_role(self, line: Line, accepted: AcceptedKeys) -> bool:
        if line.has_expired(self.now_ms):
            return False
        return self._rank([line.key.fingerprint], accepted) < ROLES.index(line.role)

    def _rank(self, fingerprints: Iterable[str], accepted: AcceptedKeys) -> int:
        """Returns the position in ROLES of the highest role among these keys; -1 for no role."""
        roles = [accepted.highest_role(fingerprint, self.now_ms) for fingerprint in fingerprints]
        return max((ROLES.index(role) for role in roles if role), default=-1)


def own_key(files: OperatorFiles) -> str | None:
    """Returns the fingerprint of the operator key that is stored on a host, or None if the host has none."""
    lines = parse_operators(files["own_key"])[0]
    return lines[0].key.fingerprint if lines else None


def predict_access(
    files: OperatorFiles, mesh: MeshView | None, host_keys: Collection[str], now_ms: int
) -> AccessChange:
    """Predicts which operator keys one host accepts before and after its upgrade.

    `mesh` is None if no agent responds. `host_keys` are the fingerprints of the operator keys stored on the mesh's
    hosts.
    """
    first_lines = _first_lines(files["genesis"])
    roster: Sequence[Line]
    if mesh is None:
        roster = parse_operators("\n".join(first_lines))[0]
        revoked: set[str] = set()
    else:
        roster = roster_lines(mesh.keys)
        revoked = mesh.revoked
    text = files["authorized"]
    lines = parse_operators(text)[0]
    own = own_key(files)
    found = find_copied(text, own, KnownCopies(first_lines, {*revoked, *host_keys}))
    if has_admin(roster, now_ms):
        kept = [line for line in lines if line not in found.copied]
        certain = [line for line in kept if line not in found.undecided]
    else:
        logger.debug("the mesh has no unexpired admin, so copied lines stay in effect")
        kept = certain = lines
    return AccessChange(
        # Before the upgrade, the line of the host's own key counts like any other line.
        before=accepted_keys(roster, lines, revoked, None),
        after=accepted_keys(roster, kept, revoked, own),
        at_worst=accepted_keys(roster, certain, revoked, own),
        now_ms=now_ms,
    )


def _first_lines(genesis: str) -> list[str]:
    try:
        return [grant.line for grant in initial_state(genesis).roster.values()]
    except LocalError as error:
        logger.debug("the host's genesis is invalid: %s", error)
        return []
