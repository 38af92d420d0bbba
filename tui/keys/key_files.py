"""Reads an operator's key files: private keys with passphrase and certificate, and public keys."""

from __future__ import annotations

import discovery.links  # noqa: F401  # isort: skip  (imports asyncssh as it must be, without its warnings)

import shlex
import stat
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import asyncssh

from agent.process.system.textfiles import decode_text
from discovery.errors import LocalError, RemoteError
from discovery.sshkey import blob_of

PASSPHRASE_TRIES = 3
PUBLIC_MAX_BYTES = 64 * 1024
_private_keys: dict[bytes, asyncssh.SSHKey] = {}
"""By the text of the key file. A command logs in to each mesh and signs, but asks and decrypts only once."""


@dataclass(frozen=True)
class PublicFile:
    """The public half of a key. The private half may be in an ssh-agent or a hardware token."""

    blob: bytes
    """The key, or the certificate."""
    key_blob: bytes
    """The key without a certificate."""
    certificate: Any
    private: Path | None
    """The private key's file, if it exists."""


def read_public(path: Path) -> PublicFile | None:
    """Returns the public key that belongs to `path` without opening the private one: `path` is a public key itself, or
    a private key that is locked or missing and has its public key beside it. None if the private key has to be read,
    or nothing is there."""
    text = _head(path)
    if text is not None and "PRIVATE KEY" not in text:
        beside = path.with_name(path.name.removesuffix(".pub").removesuffix("-cert"))
        private = beside if beside != path and beside.is_file() else None
    elif text is None or _locked(path):
        private = None if text is None else path
        text = _head(path.with_name(path.name + ".pub"))
    else:
        return None
    if text is None:
        return None
    try:
        blob = blob_of(text.strip())
        certificate = asyncssh.import_certificate(text) if "-cert-v01@" in text.split()[0] else None
    except (RemoteError, ValueError, asyncssh.KeyImportError) as error:
        raise LocalError(f"operator key {path}: {error}; use a key in OpenSSH format") from error
    return PublicFile(
        blob, blob if certificate is None else certificate.key.public_data, certificate, private
    )


def _head(path: Path) -> str | None:
    """Returns the text of a key file; None if it can't be read."""
    try:
        if not stat.S_ISREG(path.stat().st_mode):
            return None
        with path.open("rb") as file:
            return decode_text(file.read(PUBLIC_MAX_BYTES), "replace")
    except OSError:
        return None


def _locked(path: Path) -> bool:
    try:
        asyncssh.import_private_key(path.read_bytes())
    except asyncssh.KeyEncryptionError:
        return True
    except (asyncssh.KeyImportError, ValueError) as error:
        return "passphrase" in str(error).lower()
    return False


def load(path: Path) -> Any:
    """Returns the key pair of a private key file, with the certificate (`KEY-cert.pub`) if there is one.

    Asks for the passphrase on the terminal.
    """
    text = _read(path)
    certificate = _certificate(path)
    if text not in _private_keys:
        _private_keys[text] = _import_private_key(path, text)
    key = _private_keys[text]
    return asyncssh.load_keypairs([key if certificate is None else (key, certificate)])[0]


def _import_private_key(path: Path, text: bytes) -> asyncssh.SSHKey:
    passphrase = None
    for asked in range(1 + PASSPHRASE_TRIES):
        try:
            return asyncssh.import_private_key(text, passphrase)
        except (asyncssh.KeyEncryptionError, asyncssh.KeyImportError, ValueError) as error:
            locked = isinstance(error, asyncssh.KeyEncryptionError) or "passphrase" in str(error).lower()
            if not locked:
                raise LocalError(
                    f"operator key {path}: {error}; use a private key in OpenSSH format"
                ) from error
            if asked == PASSPHRASE_TRIES:
                break
            if passphrase is not None:
                print("wrong passphrase", file=sys.stderr)
            passphrase = _ask_passphrase(path, error)
    raise LocalError(f"operator key {path}: wrong passphrase; add the key to an ssh-agent, or try again")


def _certificate(path: Path) -> Any:
    beside = path.with_name(path.name + "-cert.pub")
    try:
        return asyncssh.import_certificate(beside.read_bytes())
    except OSError:
        return None
    except (asyncssh.KeyImportError, ValueError) as error:
        raise LocalError(f"certificate {beside}: {error}; remove it, or get a new one") from error


def _read(path: Path) -> bytes:
    from tui.exit_codes import FAILED, Fail

    try:
        info = path.stat()
        if not stat.S_ISREG(info.st_mode):
            raise LocalError(f"operator key {path}: not a file; specify a private key")
        if stat.S_IMODE(info.st_mode) & 0o077:
            mode = f"{stat.S_IMODE(info.st_mode):04o}"
            raise Fail(
                FAILED,
                f"operator key {path}: others can read it (mode {mode}); run `chmod 600 {shlex.quote(str(path))}`",
            )
        return path.read_bytes()
    except OSError as error:
        raise LocalError(
            f"operator key {path}: {error.strerror}; specify an existing file that you can read"
        ) from error


def _ask_passphrase(path: Path, why: Exception) -> str:
    import getpass

    from tui.prompts import interruptible

    try:
        terminal = sys.stdin is not None and sys.stdin.isatty()
    except ValueError:
        terminal = False
    if not terminal:
        raise LocalError(
            f"operator key {path}: has a passphrase, and there is no terminal to ask for it; add the key to an ssh-agent"
        ) from why
    with interruptible():
        return getpass.getpass(f"passphrase of {path}: ", stream=sys.stderr)
