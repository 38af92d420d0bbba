"""Finds this machine's own keys that the thief has too, because they were in one folder with a stolen operator key.

That happens if a backup of this folder was stolen, or if this folder was restored from the stolen machine's backup.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Collection

from agent.mesh.admission.key_replacement import former_operator_keys
from agent.process.home import Home, read_identity
from agent.process.home.own_keys import key_fingerprint
from discovery.errors import LocalError
from discovery.identity import id_text

logger = logging.getLogger(__name__)


def is_folder_stolen(home: Home, stolen_keys: Collection[str]) -> bool:
    """Returns True if the folder's operator key, or one of its earlier operator keys, is stolen."""
    return _stolen_until_s(home, stolen_keys) is not None


def stolen_nodes(home: Home, mesh: str, stolen_keys: Collection[str]) -> dict[str, str]:
    """Returns the folder name of each node whose key the thief may have, by node id. Includes the keys that `qd rekey`
    has replaced since the first attempt of the lock-out."""
    until_s = _stolen_until_s(home, stolen_keys)
    if until_s is None:
        return {}
    folder = home.state / mesh
    current = [path for path in folder.glob("*/identity_ed25519") if path.stat().st_mtime <= until_s]
    replaced = [path for path in folder.glob("*/identity_ed25519.former-*") if path.stat().st_mtime > until_s]
    nodes = {}
    for path in sorted([*current, *replaced]):
        try:
            nodes[id_text(read_identity(path, "node key").id)] = path.parent.name
        except LocalError as error:
            logger.debug("a damaged node key can't be locked out: %s", error)
    return nodes


def _stolen_until_s(home: Home, stolen_keys: Collection[str]) -> float | None:
    """Returns the time at which the folder's stolen operator key was replaced. Returns infinity if that key is still in
    use, and None if the folder never had a stolen key."""
    if key_fingerprint(home.operator_key_file) in stolen_keys:
        return math.inf
    backups = [path for key, path in former_operator_keys(home).items() if key in stolen_keys]
    return max((path.stat().st_mtime for path in backups), default=None)
