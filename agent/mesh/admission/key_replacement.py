"""Replaces the operator key and the client key of a configuration folder that another machine has a copy of."""

from __future__ import annotations

import logging
from pathlib import Path

from agent.core.ops.operators_file import parse_operators
from agent.process.home import Home, write_editable_file, write_private
from agent.process.home.own_keys import back_up, key_fingerprint, public_file
from agent.process.system.small_files import locked_folder
from agent.process.system.textfiles import decode_text
from discovery.identity import Identity

logger = logging.getLogger(__name__)

CLIENT_KEY_COMMENT = "quarterdeck client of this home"


def replace_client_key(home: Home) -> Path | None:
    """Gives the folder a new client key. Returns the backup of the old key, or None if the folder has no client key.
    Raises OSError."""
    path = home.client_key_file
    if not path.exists():
        return None
    return _install(path, Identity.generate(), CLIENT_KEY_COMMENT)


def replace_operator_key(home: Home, new_key: Identity, comment: str) -> Path | None:
    """Makes `new_key` the folder's operator key, also in `authorized_operators`. Returns the backup of the old key, or
    None if there was none. Raises OSError."""
    old_fingerprint = key_fingerprint(home.operator_key_file)
    # The line goes first. Once the key file is replaced, a leftover line would look like one that a person added.
    with locked_folder(home.config):
        _replace_lines(home.operators_file, old_fingerprint, new_key.pub_openssh(comment))
    return _install(home.operator_key_file, new_key, comment)


def former_operator_keys(home: Home) -> dict[str, Path]:
    """Returns the backups of the folder's earlier operator keys, by fingerprint."""
    backups = home.config.glob(f"{home.operator_key_file.name}.former-*")
    return {fingerprint: path for path in backups if (fingerprint := key_fingerprint(path))}


def _install(path: Path, key: Identity, comment: str) -> Path | None:
    backup = back_up(path) if path.exists() else None
    write_private(path, key.to_openssh())
    write_editable_file(public_file(path), f"{key.pub_openssh(comment)}\n".encode())
    logger.debug("%s: replaced", path.name)
    return backup


def _replace_lines(path: Path, old_fingerprint: str | None, new_key_text: str) -> None:
    """Puts the new key into each line of the old key. The options of those lines stay."""
    if not path.exists():
        return
    text = decode_text(path.read_bytes(), "surrogateescape")
    rows = text.split("\n")
    old_lines = [line for line in parse_operators(text)[0] if line.key.fingerprint == old_fingerprint]
    for line in old_lines:
        rows[line.number - 1] = line.raw.removesuffix(line.text) + new_key_text
    if old_lines:
        write_editable_file(path, "\n".join(rows).encode("utf-8", "surrogateescape"))
