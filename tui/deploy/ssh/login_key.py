"""Finds the public key with which ssh logged in, from the log of that login."""

import asyncio
import contextlib
import logging
import os
import re
import shlex
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from agent.mesh.admission.bootstrap import key_comment
from discovery.errors import RemoteError
from discovery.sshkey import KEY_TYPES, blob_of, fingerprint

logger = logging.getLogger(__name__)

DEBUG_LINES = ("debug", "OpenSSH_", "Authenticated to ", "Transferred: sent ", "Bytes per second: sent ")
"""Beginnings of the lines that ssh prints only with -v."""
KEY_USED = re.compile(
    r"debug1: (?:Server accepts key: (?P<name>.*) (?P<type>[A-Z0-9-]+) (?P<print>SHA256:\S+)"
    r"|Trying private key: (?P<file>.+)$)"
)
LOGGED_IN = re.compile(r'Authenticated to .* using "([^"]*)"|debug1: Authentication succeeded \(([^)]*)\)')
"""Matches the authentication method in the log of `ssh -v`. The second alternative is for OpenSSH before 8.9."""
KEY_MAX_BYTES = 64 * 1024


@dataclass(frozen=True)
class LoginKey:
    """The public key with which the operator logged in over ssh."""

    line: str
    """The key as in its .pub file: `type base64 [comment]`."""
    file: Path | None
    """The file with the public key, if there is one."""

    @property
    def fingerprint(self) -> str:
        return fingerprint(blob_of(self.line))

    @property
    def label(self) -> str:
        """Returns a display name for the key: its comment and file if known, else its fingerprint."""
        comment = " ".join(self.line.split()[2:])
        file = shown(self.private) if self.private else ""
        if comment and file:
            return f"{comment} ({file})"
        return comment or file or self.fingerprint

    @property
    def private(self) -> Path | None:
        """Returns the file for `ssh -i`: the private key, or the public one if only an ssh-agent has the private key."""
        if self.file is None:
            return None
        private_file = self.file.with_name(self.file.name.removesuffix(".pub"))
        return private_file if private_file.is_file() else self.file

    @property
    def commented(self) -> str:
        """Returns the public key line, adding a default comment if needed, because operators are listed by comment."""
        return self.line if len(self.line.split()) > 2 else f"{self.line} {key_comment()}"


def shown(path: Path) -> str:
    """Returns a shell-quoted path, with `~` for the home folder."""
    home = Path.home()
    inside = str(path.relative_to(home)) if path.is_relative_to(home) else ""
    return f"~/{inside}" if inside and shlex.quote(inside) == inside else shlex.quote(str(path))


def without_debug(text: str) -> str:
    """Returns ssh's messages without the lines that only -v adds."""
    return "".join(line for line in text.splitlines(keepends=True) if not line.startswith(DEBUG_LINES))


async def find_login_key(log: str, agent_socket: str | None) -> LoginKey | None:
    """Returns the key that a login with `ssh -v` used. `agent_socket` is the ssh-agent of that login.

    Returns None if the login used a certificate or no key, or if the public key isn't on this machine.
    """
    used = _accepted_key(log)
    if used is None or (used["type"] or "").endswith("-CERT"):
        return None
    if used["file"]:  # ssh logged only the private key's path, without a fingerprint.
        derived = await _derive_public_key(used["file"])
        return next((LoginKey(line, None) for line in _keys(derived)), None)
    return await _find_by_fingerprint(used["print"], used["name"], agent_socket)


def _accepted_key(log: str) -> re.Match[str] | None:
    """Returns the last key that `ssh -v` logged before a successful public key login; else None."""
    last_key: re.Match[str] | None = None
    for line in log.splitlines():
        last_key = KEY_USED.match(line) or last_key
        success = LOGGED_IN.match(line)
        if success is not None:
            return last_key if "publickey" in success.groups() else None
    return None


async def _find_by_fingerprint(wanted: str, name: str, agent_socket: str | None) -> LoginKey | None:
    """Searches the key files called `name` and the ssh-agent for the public key with the fingerprint `wanted`."""
    for path in (Path(f"{name}.pub"), Path(name)):
        for line in _keys(_text(path)):
            if fingerprint(blob_of(line)) == wanted:
                return LoginKey(line, path.absolute())
    listed = await _output(["ssh-add", "-L"], agent_socket)
    derived = await _derive_public_key(name)
    for line in _keys(f"{listed}\n{derived}"):
        if fingerprint(blob_of(line)) == wanted:
            return LoginKey(line, None)
    return None


async def _derive_public_key(file: str) -> str:
    """Returns the public key for a private key file; an empty string if the file has a passphrase."""
    return await _output(["ssh-keygen", "-y", "-P", "", "-f", file])


def _keys(text: str) -> Iterator[str]:
    """Yields the lines that are plain public keys."""
    for line in text.splitlines():
        if line.split(" ", 1)[0] in KEY_TYPES:
            with contextlib.suppress(RemoteError):
                blob_of(line)
                yield line.strip()


def _text(path: Path) -> str:
    try:
        with path.open("rb") as file:
            return file.read(KEY_MAX_BYTES).decode("utf-8-sig", "replace")
    except (OSError, ValueError) as error:
        logger.debug("reading a key file failed: %s", type(error).__name__)
        return ""


async def _output(command: Sequence[str], agent_socket: str | None = None) -> str:
    """Runs an OpenSSH tool and returns its stdout; an empty string if the tool can't be started."""
    env = dict(os.environ)
    if agent_socket:
        env["SSH_AUTH_SOCK"] = agent_socket
    null = asyncio.subprocess.DEVNULL
    pipe = asyncio.subprocess.PIPE
    try:
        process = await asyncio.create_subprocess_exec(
            *command, stdin=null, stdout=pipe, stderr=null, env=env, start_new_session=True
        )
    except OSError as error:
        logger.debug("starting an ssh tool failed: %s", type(error).__name__)
        return ""
    out, _ = await process.communicate()
    return out.decode(errors="backslashreplace")
