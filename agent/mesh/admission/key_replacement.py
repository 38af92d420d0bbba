"""Replaces this machine's operator key and client key, for when another machine has copies of them."""

import logging
import re
from pathlib import Path

from agent.protocol.ops.operator_lines import parse_operators
from agent.protocol.settings.config import CONFIG_FILE, resolve
from agent.protocol.settings.options import CLIENT_OPTIONS
from agent.system.files.small_files import locked_folder
from agent.system.home import Home, write_editable_file, write_private
from agent.system.home.own_keys import back_up, key_fingerprint, public_file
from agent.text.textfiles import read_editable_file
from discovery.identity import Identity

logger = logging.getLogger(__name__)

CLIENT_KEY_COMMENT = "quarterdeck client of this home"


def replace_client_key(home: Home) -> Path | None:
    """Generates a new client key, if the configuration folder has one.

    Returns the path of the old key's backup, or None if there is no client key. Raises OSError if a write fails.
    """
    path = home.client_key_file
    if not path.exists():
        return None
    return _install(path, Identity.generate(), CLIENT_KEY_COMMENT)


def replace_operator_key(home: Home, new_key: Identity, comment: str) -> Path | None:
    """Installs `new_key` as the machine's operator key, and updates `authorized_operators`.

    Returns the path of the old key's backup, or None if there was no key. Raises OSError if a write fails.
    """
    old_fingerprint = key_fingerprint(home.operator_key_file)
    # Update the line first. Once the key file is replaced, a leftover line would look like one that the user added.
    with locked_folder(home.config):
        _replace_lines(home.operators_file, old_fingerprint, new_key.pub_openssh(comment))
    return _install(home.operator_key_file, new_key, comment)


def former_operator_keys(home: Home) -> dict[str, Path]:
    """Returns the backups of the folder's earlier operator keys, by fingerprint."""
    backups = {}
    for path in home.config.glob(f"{home.operator_key_file.name}.former-*"):
        fingerprint = key_fingerprint(path)
        if fingerprint:
            backups[fingerprint] = path
    return backups


def configured_operator_key(home: Home) -> str | None:
    """Returns the fingerprint of the key that the setting `operator_key` in config.toml names, if any."""
    options = [option for option in CLIENT_OPTIONS if option.name == "operator_key"]
    path = resolve(options, {}, home.config, environ={})["operator_key"]
    return None if path is None else key_fingerprint(path)


def unset_operator_key(home: Home) -> None:
    """Comments out `operator_key` in config.toml, so that `qd` signs with the default key. Raises OSError on failure."""
    path = home.config / CONFIG_FILE
    text = re.sub(r"""(?m)^(?=[ \t]*["']?operator_key["']?\s*=)""", "# ", read_editable_file(path))
    write_editable_file(path, text.encode())


def _install(path: Path, key: Identity, comment: str) -> Path | None:
    backup = back_up(path) if path.exists() else None
    write_private(path, key.to_openssh())
    write_editable_file(public_file(path), f"{key.pub_openssh(comment)}\n".encode())
    logger.debug("%s: replaced", path.name)
    return backup


def _replace_lines(path: Path, old_fingerprint: str | None, new_key_text: str) -> None:
    """Replaces the old key with the new key in an operators file, and keeps each line's options."""
    if not path.exists():
        return
    text = read_editable_file(path)
    rows = text.split("\n")
    old_lines = [line for line in parse_operators(text)[0] if line.key.fingerprint == old_fingerprint]
    for line in old_lines:
        rows[line.number - 1] = line.raw.removesuffix(line.text) + new_key_text
    if old_lines:
        write_editable_file(path, "\n".join(rows).encode())
