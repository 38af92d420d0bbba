"""Reads and writes `genesis_operators`, the file with the first operators of a mesh."""

import base64
import logging
from collections.abc import Collection, Iterable

from agent.chain.admin.admin_state import Grant
from agent.chain.admin.genesis import initial_state
from agent.chain.journal.journal import Journal
from agent.system.home import Home, write_private
from agent.text.textfiles import decode_text
from discovery.errors import LocalError, Refused

logger = logging.getLogger(__name__)

GENESIS_FACT = "genesis"
"""Journal key under which a node stores a backup of `genesis_operators`."""
KEY_HASH_BYTES = 16
REPAIR = "run `qd deploy` for this host, or copy the file from another host of the mesh"


def load_genesis(home: Home, mesh: str) -> str:
    """Returns the text of `genesis_operators`, the mesh's founding operators, or "" if it is missing or lists no key.

    Raises LocalError if the file is unreadable or invalid.
    """
    path = home.mesh_genesis_file(mesh)
    try:
        text = decode_text(path.read_bytes())
        return text if initial_state(text).roster else ""
    except FileNotFoundError:
        return ""
    except OSError as error:
        raise LocalError(f"{path}: {error.strerror}; make it a file that you can read") from error
    except (ValueError, LocalError) as error:
        raise LocalError(f"{path}: {error}; {REPAIR}") from error


def require_genesis(home: Home, mesh: str) -> str:
    """Returns the text of `genesis_operators`. Raises LocalError unless the file lists a key."""
    text = load_genesis(home, mesh)
    if not text:
        raise LocalError(f"{home.mesh_genesis_file(mesh)}: empty or missing; {REPAIR}")
    return text


def restore_genesis(home: Home, mesh: str, journal: Journal) -> tuple[str, str | None]:
    """Loads `genesis_operators` for a starting node, and restores a lost file from the backup in the node's journal.

    Returns (text, warning), where the warning is None if the file was intact. If there is no backup either, the text is
    empty and the node has no list of the mesh's operators.
    """
    path = home.mesh_genesis_file(mesh)
    text = load_genesis(home, mesh)
    if text:
        journal.set_urgently({GENESIS_FACT: text})
        return text, None
    backup = str(journal.get(GENESIS_FACT, ""))
    logger.debug("mesh %s: the genesis file is lost; backup in the journal: %s", mesh, bool(backup))
    if not backup:
        return "", f"{path}: empty or missing, so this node knows none of the mesh's operators; {REPAIR}"
    try:
        write_private(path, backup.encode())
    except OSError as error:
        raise LocalError(f"{path}: {error.strerror}; it needs a writable disk with free space") from error
    return backup, f"{path}: empty or missing; restored from this node's own copy"


def first_operators(home: Home, mesh: str) -> dict[str, Grant]:
    """Returns the operators that a mesh was created with, by fingerprint.

    Empty if this machine has no valid genesis file.
    """
    try:
        return initial_state(load_genesis(home, mesh)).roster
    except LocalError as error:
        logger.debug("mesh %s: first operators unknown: %s", mesh, error)
        return {}


def first_operator_lines(home: Home) -> set[str]:
    """Returns the `authorized_keys` lines of the founding operators of all meshes on this machine."""
    return {grant.line for mesh in home.meshes() for grant in first_operators(home, mesh).values()}


def trusted_first_keys(home: Home, mesh: str, signer: str) -> list[bytes]:
    """Returns the hashes of the keys that a joining host may accept as the mesh's founding operators.

    These are the keys in this machine's `genesis_operators`, plus `signer`, the fingerprint of the operator who is
    adding the host. `signer` is included because, after a founder's key is lost, the recovery procedure adds the
    replacement key on the hosts. Returns an empty list if this machine has no such file.
    """
    operators = first_operators(home, mesh)
    return _key_hashes({*operators, signer}) if operators else []


def check_first_keys(genesis: str, trusted: Collection[bytes], mesh: str, inviter: str) -> None:
    """Raises Refused `other_operators` if the inviting host lists a founding operator whose key isn't in `trusted`.

    Without this check, root on the inviting host could become an admin of the new host. An empty `trusted` skips the
    check.
    """
    if not trusted:
        return
    roster = initial_state(genesis).roster
    unknown = [grant for key, grant in roster.items() if _key_hashes([key])[0] not in trusted]
    if unknown:
        logger.debug("mesh %s: the inviter's genesis has %s untrusted keys", mesh, len(unknown))
        names = ", ".join(f"{grant.comment} ({grant.fingerprint})" for grant in unknown)
        raise Refused(
            "other_operators",
            f"{inviter} names first operators that the inviting admin's machine doesn't know: {names}; if they are "
            f"yours, copy meshes/{mesh}/genesis_operators from {inviter} to that machine's configuration folder, "
            f"otherwise run `qd forget {inviter} --stolen`",
        )


def _key_hashes(fingerprints: Iterable[str]) -> list[bytes]:
    digests = (base64.b64decode(fingerprint.removeprefix("SHA256:") + "=") for fingerprint in fingerprints)
    return sorted(digest[:KEY_HASH_BYTES] for digest in digests)
