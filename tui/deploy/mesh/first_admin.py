"""Creates the mesh of a first `qd deploy`, and chooses its first admin.

A generated operator key has no passphrase, and would give root on every host to whoever copies the folder. A user who
protects the ssh key therefore gets that key as the admin instead.
"""

import discovery.links  # noqa: F401  # isort: skip  (imports asyncssh through asyncssh_import)

import asyncio
import json
import logging
from collections.abc import Sequence
from pathlib import Path

import asyncssh
import asyncssh.sk

from agent.mesh.admission.bootstrap import create_mesh, key_comment
from agent.protocol.settings.config import CONFIG_FILE
from agent.system.home import Home, write_editable_file
from agent.text.textfiles import read_editable_file
from discovery.error_log import log_and_ignore
from discovery.links import agent_keys
from discovery.sshkey import blob_of
from tui.deploy.mesh.operator_commands import operators_command
from tui.deploy.ssh.login_key import KEY_MAX_BYTES, LoginKey, shown
from tui.deploy.ssh.ssh_login import Ssh
from tui.keys.signers import KeySigner
from tui.ops.scope import Scope, print_notice
from tui.prompts import ask_yes

logger = logging.getLogger(__name__)

AGENT_KEY_FILE = "admin.pub"
"""Names the admin key if only an ssh-agent has that key."""


async def found_mesh(scope: Scope, mesh: str, logins: Sequence[Ssh], *, may_ask: bool) -> Scope:
    """Creates a mesh with the operator's key as its first admin. Returns the command's options with that key selected."""
    home = scope.home
    is_first_mesh = not home.meshes() and not home.operator_key_file.exists()
    if may_ask and is_first_mesh and scope.operator_key is None:
        key = await _protected_key(logins)
        if key and ask_yes(
            f"make your ssh key {key.label} the admin key? Otherwise a key without a passphrase is created",
            default=True,
        ):
            return await _found_with_ssh_key(scope, mesh, key)

    founding = create_mesh(home, mesh, admin=await _configured_key(scope))
    print_notice(
        f"mesh {mesh}: created in {home.config}, with your key "
        f"{founding.operator_fingerprint} as admin; back up this folder"
    )
    return scope


async def _configured_key(scope: Scope) -> str | None:
    """Returns the public key that `operator_key` selects; None without that setting, and for a certificate."""
    if scope.operator_key is None:
        return None
    signer = await scope.signer()
    assert isinstance(signer, KeySigner)
    return None if "-cert-" in signer.line.split()[0] else f"{signer.line} {key_comment()}"


async def _found_with_ssh_key(scope: Scope, mesh: str, key: LoginKey) -> Scope:
    home = scope.home
    path = key.private or home.config / AGENT_KEY_FILE
    if key.private is None:
        write_editable_file(path, f"{key.commented}\n".encode())
    scope = scope.with_key(path)
    await scope.signer()  # A wrong passphrase must leave no mesh behind.
    _save_operator_key(home, path)
    create_mesh(home, mesh, admin=key.commented)
    grant = operators_command(home, mesh, "grant", "FILE.pub", "--role", "operate")
    print_notice(
        f"mesh {mesh}: created in {home.config}, with your ssh key {key.label} as admin; back up this folder, and "
        "that key. If you can't copy the key, make a second key an admin"
    )
    print_notice(
        f"cron can't unlock that key; give it its own with `ssh-keygen -t ed25519 -N '' -f FILE` and `{grant}`, "
        "and pass --operator-key FILE there"
    )
    return scope


def _save_operator_key(home: Home, key_file: Path) -> None:
    """Makes later commands sign with `key_file`."""
    path = home.config / CONFIG_FILE
    settings = read_editable_file(path) if path.exists() else ""
    # A backup may be restored under another user name.
    name = shown(key_file) if shown(key_file).startswith("~/") else str(key_file)
    write_editable_file(path, f"operator_key = {json.dumps(name, ensure_ascii=False)}\n{settings}".encode())


async def _protected_key(logins: Sequence[Ssh]) -> LoginKey | None:
    """Returns the first ssh login key that `qd` can sign with, and whose private key isn't stored unencrypted."""
    in_agent = {key.public_data for key in await agent_keys()}
    for key in filter(None, await asyncio.gather(*(ssh.login_key() for ssh in logins))):
        is_on_token = key.line.startswith("sk-")
        has_private_file = key.private not in (None, key.file)
        can_sign = blob_of(key.line) in in_agent or (
            has_private_file and (asyncssh.sk.sk_available or not is_on_token)
        )
        if can_sign and (is_on_token or not _has_plain_copy(key)):
            return key
    return None


def _has_plain_copy(key: LoginKey) -> bool:
    """Returns True if the key's own file, or a file in ~/.ssh, holds the private key without a passphrase."""
    for path in filter(None, (key.private, *Path.home().glob(".ssh/*"))):
        with log_and_ignore(logger, "reading a file as a private key", OSError, ValueError):
            is_small_file = path.is_file() and path.stat().st_size <= KEY_MAX_BYTES
            if is_small_file and asyncssh.read_private_key(path).public_data == blob_of(key.line):
                return True
    return False
