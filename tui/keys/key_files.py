"""Reads an operator's key files: private keys with passphrase and certificate, and public keys."""

import discovery.links  # noqa: F401  # isort: skip  (imports asyncssh through asyncssh_import)

import contextlib
import shlex
import stat
import sys
from collections.abc import Iterator
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path
from typing import Any
lazy import getpass

import asyncssh

from discovery.errors import LocalError, RemoteError
from discovery.sshkey import blob_of
lazy from tui.exit_codes import FAILED, Fail
lazy from tui.prompts import dialogue

PASSPHRASE_TRIES = 3
PUBLIC_MAX_BYTES = 64 * 1024
_private_keys: dict[bytes, asyncssh.SSHKey] = {}
"""Decrypted keys by file content, so that a command prompts for each passphrase only once."""
_may_prompt = ContextVar("may_prompt", default=True)


@dataclass(frozen=True)
class PublicFile:
    """The public half of a key. The private half may be in an ssh-agent or a hardware token."""

    blob: bytes
    """The public key or the certificate, in SSH wire format."""
    key_blob: bytes
    """The plain public key in SSH wire format. For a certificate, this is the certified key."""
    certificate: Any
    private: Path | None
    """The private key's file, if it exists."""


def read_public(path: Path) -> PublicFile | None:
    """Returns the public key for a key file, without prompting for a passphrase.

    `path` is a public key, or a missing or encrypted private key with a `.pub` file next to it. Returns None for an
    unencrypted private key, and if there is no public key file.
    """
    text = _read_key_text(path)
    if text is not None and "PRIVATE KEY" not in text:
        private_path = path.with_name(path.name.removesuffix(".pub").removesuffix("-cert"))
        private = private_path if private_path != path and private_path.is_file() else None
    elif text is None or _is_encrypted(path):
        private = None if text is None else path
        text = _read_key_text(path.with_name(path.name + ".pub"))
    else:
        return None
    if text is None:
        return None
    try:
        blob = blob_of(text.strip())
        certificate = asyncssh.import_certificate(text) if "-cert-v01@" in text.split()[0] else None
    except (RemoteError, ValueError, asyncssh.KeyImportError) as error:
        raise LocalError(f"operator key {path}: {error}; use a key in OpenSSH format") from error
    key_blob = blob if certificate is None else certificate.key.public_data
    return PublicFile(blob, key_blob, certificate, private)


def _read_key_text(path: Path) -> str | None:
    """Returns the text of a key file; None if it can't be read."""
    try:
        if not stat.S_ISREG(path.stat().st_mode):
            return None
        with path.open("rb") as file:
            return file.read(PUBLIC_MAX_BYTES).decode("utf-8-sig", "replace")
    except OSError:
        return None


def _is_encrypted(path: Path) -> bool:
    try:
        asyncssh.import_private_key(path.read_bytes())
    except (asyncssh.KeyEncryptionError, asyncssh.KeyImportError, ValueError) as error:
        return _is_passphrase_error(error)
    return False


def _is_passphrase_error(error: Exception) -> bool:
    """Returns True if a key import failed because the passphrase was missing or wrong."""
    text = str(error).lower()
    return isinstance(error, asyncssh.KeyEncryptionError) or "passphrase" in text or "decrypt" in text


def load_key_pair(path: Path) -> Any:
    """Returns the key pair of a private key file, with the certificate (`KEY-cert.pub`) if there is one.

    Asks for the passphrase on the terminal.
    """
    text = _read_private_file(path)
    certificate = _load_certificate(path)
    if text not in _private_keys:
        _private_keys[text] = _import_private_key(path, text)
    key = _private_keys[text]
    return asyncssh.load_keypairs([key if certificate is None else (key, certificate)])[0]


def _import_private_key(path: Path, text: bytes) -> asyncssh.SSHKey:
    """Parses a private key. If it is encrypted, prompts for the passphrase up to PASSPHRASE_TRIES times."""
    passphrase = None
    prompts = 0
    while True:
        try:
            return asyncssh.import_private_key(text, passphrase)
        except (asyncssh.KeyEncryptionError, asyncssh.KeyImportError, ValueError) as error:
            if not _is_passphrase_error(error):
                raise LocalError(
                    f"operator key {path}: {error}; use a private key in OpenSSH format"
                ) from error
            if prompts == PASSPHRASE_TRIES:
                raise LocalError(
                    f"operator key {path}: wrong passphrase; add the key to an ssh-agent, or try again"
                ) from None
            if prompts:
                print("wrong passphrase", file=sys.stderr)
            passphrase = _ask_passphrase(path, error)
            prompts += 1


def _load_certificate(path: Path) -> Any:
    certificate_path = path.with_name(path.name + "-cert.pub")
    try:
        return asyncssh.import_certificate(certificate_path.read_bytes())
    except OSError:
        return None
    except (asyncssh.KeyImportError, ValueError) as error:
        raise LocalError(f"certificate {certificate_path}: {error}; remove it, or get a new one") from error


def _read_private_file(path: Path) -> bytes:
    """Returns the content of a private key file. Like ssh, rejects a file that other users can access."""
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


@contextlib.contextmanager
def without_prompts() -> Iterator[None]:
    """Makes a key that needs its passphrase fail to load, as if there were no terminal."""
    token = _may_prompt.set(False)
    try:
        yield
    finally:
        _may_prompt.reset(token)


def _ask_passphrase(path: Path, cause: Exception) -> str:
    try:
        has_terminal = sys.stdin is not None and sys.stdin.isatty()
    except ValueError:
        has_terminal = False
    if not has_terminal or not _may_prompt.get():
        raise LocalError(
            f"operator key {path}: has a passphrase, and there is no terminal to ask for it; add the key to an ssh-agent"
        ) from cause
    with dialogue():
        return getpass.getpass(f"passphrase of {path}: ", stream=sys.stderr)
