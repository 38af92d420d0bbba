"""Finds the login for a registry in the files of `docker login` and `podman login`, or through a credential helper.

Blocks, and handles passwords: use this module only in a short-lived process.
"""

import base64
import json
import logging
import os
import pwd
import re
import stat
import subprocess
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from agent.host.services.containers.container_state import mapping
from agent.images.reference import DOCKER_HUB, ImageReference, canonical_registry
from agent.images.running import RunningImage
from agent.system.platform.os_info import user_home
from agent.text.masking import remember_secret
from agent.text.textfiles import decode_text
from discovery.error_log import log_and_ignore
from discovery.text import os_text

logger = logging.getLogger(__name__)

HUB_SERVER = "https://index.docker.io/v1/"
"""The name under which Docker stores the login for Docker Hub."""
HELPER_TIMEOUT_S = 15.0
FILE_MAX_BYTES = 1 << 20


class LoginUnreadable(Exception):
    """Raised if a login file or a credential helper fails. The message never quotes their content."""


@dataclass(frozen=True, repr=False)
class Login:
    """The credentials for one registry."""

    username: str
    password: str
    identity_token: str = ""

    def header(self, registry: str, *, is_podman: bool) -> str:
        """Returns the value of `X-Registry-Auth`, and registers the credentials with the masker."""
        fields = {"username": self.username, "password": self.password}
        if self.identity_token:
            fields["identitytoken"] = self.identity_token
        document: object = (
            {registry: fields} if is_podman else {**fields, "serveraddress": _server_name(registry)}
        )
        value = base64.urlsafe_b64encode(json.dumps(document).encode())
        basic = base64.b64encode(f"{self.username}:{self.password}".encode())
        for secret in (self.password.encode(), self.identity_token.encode(), basic, value):
            remember_secret(secret)
        return value.decode()


def find_login(containers: Sequence[RunningImage]) -> Login | None:
    """Returns the registry login for the containers' image: that of a Compose file's owner, or else of this user.

    Raises LoginUnreadable if no login is found, and a login file or credential helper has failed.
    """
    first = containers[0]
    failure = None
    for uid in dict.fromkeys([*_compose_owners(containers), os.geteuid()]):
        for path in _login_files(uid, is_podman=first.is_podman):
            try:
                login = _login_in(path, uid, first.reference)
            except LoginUnreadable as error:
                logger.debug("a login of user %d can't be read", uid)
                failure = failure or error
                continue
            if login is not None:
                logger.debug("%s: using the login of user %d", first.name, uid)
                return login
    if failure is not None:
        raise failure
    return None


def _compose_owners(containers: Sequence[RunningImage]) -> list[int]:
    """Returns the uids of the accounts that own the containers' Compose files. Only root can use their logins."""
    if os.geteuid() != 0:
        return []
    owners = []
    for path in filter(None, (container.compose_file for container in containers)):
        with log_and_ignore(logger, "finding the owner of a Compose file", OSError, KeyError, ValueError):
            owners.append(pwd.getpwuid(Path(path).stat().st_uid).pw_uid)
    return owners


def _login_files(uid: int, *, is_podman: bool) -> list[Path]:
    """Returns a user's login files, in the order in which the engine's client reads them."""
    is_own = uid == os.geteuid()
    variables: Mapping[str, str] = os.environ if is_own else {}
    home = user_home() if is_own else Path(pwd.getpwuid(uid).pw_dir)
    docker_file = Path(variables.get("DOCKER_CONFIG") or home / ".docker", "config.json")
    if not is_podman:
        return [docker_file]
    if variables.get("REGISTRY_AUTH_FILE"):
        return [Path(variables["REGISTRY_AUTH_FILE"])]
    return [
        Path(variables.get("XDG_RUNTIME_DIR") or f"/run/user/{uid}", "containers/auth.json"),
        Path(f"/run/containers/{uid}/auth.json"),
        Path(variables.get("XDG_CONFIG_HOME") or home / ".config", "containers/auth.json"),
        docker_file,
    ]


def _login_in(path: Path, uid: int, reference: ImageReference) -> Login | None:
    """Returns the login that one file of the user `uid` has for an image, directly or through a helper."""
    try:
        config = _read_config(path, uid)
        helper = _entry_for(reference, mapping(config.get("credHelpers")))
        if helper is None:
            helper = config.get("credsStore")
        if helper:
            return _ask_helper(str(helper), uid, reference.registry)
        return _parse_entry(mapping(_entry_for(reference, mapping(config.get("auths")))))
    except FileNotFoundError, NotADirectoryError:
        return None
    except OSError as error:
        raise LoginUnreadable(f"{path} can't be read: {error.strerror}") from None
    except ValueError, RecursionError:
        raise LoginUnreadable(f"{path} is not a valid login file") from None


def _read_config(path: Path, uid: int) -> Mapping[str, object]:
    with os.fdopen(os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_NOCTTY), "rb") as file:
        status = os.fstat(file.fileno())
        # The file names a program to run as `uid`, so no other user may control it.
        if not stat.S_ISREG(status.st_mode) or status.st_uid not in (uid, 0):
            raise LoginUnreadable(f"{path} belongs to another user, or is not a regular file")
        try:
            text = decode_text(file.read(FILE_MAX_BYTES), "replace")
        except ValueError as error:
            raise LoginUnreadable(f"{path}: {error}") from None
    return mapping(json.loads(text.strip() or "{}"))


def _entry_for(reference: ImageReference, entries: Mapping[str, object]) -> object:
    """Returns the entry of a login file whose key matches an image most specifically; None if no key matches."""
    by_scope = {_scope_of(key): value for key, value in entries.items()}
    scope = reference.repository
    while scope and scope not in by_scope:
        scope = scope.rpartition("/")[0]
    return by_scope[scope] if scope else None


def _scope_of(key: str) -> str:
    """Returns the registry host of a login file's key, followed by the namespace if the key has one and isn't a URL."""
    _, scheme_mark, address = key.rpartition("://")
    host, _, path = address.partition("/")
    host = canonical_registry(host)
    return host if scheme_mark else f"{host}/{path}".rstrip("/")


def _parse_entry(entry: Mapping[str, object]) -> Login | None:
    username = _text(entry, "username")
    password = _text(entry, "password")
    if entry.get("auth"):
        username, _, password = base64.b64decode(_text(entry, "auth")).decode().partition(":")
    token = _text(entry, "identitytoken")
    return Login(username, password, token) if password or token else None


def _ask_helper(helper: str, uid: int, registry: str) -> Login | None:
    """Asks a credential helper for a registry's login. Returns None if the helper has none."""
    if not re.fullmatch(r"[\w.-]+", helper, re.ASCII):
        raise ValueError("invalid name of a credential helper")
    program = f"docker-credential-{helper}"
    try:
        done = _run_as(uid, [program, "get"], _server_name(registry).encode())
        if done.returncode == 0:
            response = mapping(json.loads(done.stdout))
        elif b"credentials not found" in done.stdout:
            return None
        else:
            raise LoginUnreadable(f"{program} exited with status {done.returncode}")
    except OSError as error:
        raise LoginUnreadable(f"{program} can't be started: {error.strerror}") from None
    except subprocess.TimeoutExpired, ValueError:
        raise LoginUnreadable(f"{program} gave no valid response") from None

    username = _text(response, "Username")
    secret = _text(response, "Secret")
    if not secret:
        return None
    return Login("", "", secret) if username == "<token>" else Login(username, secret)


def _run_as(uid: int, argv: list[str], stdin_data: bytes) -> subprocess.CompletedProcess[bytes]:
    """Runs a program as a user. Another user's program gets none of this process's rights or variables."""
    if uid == os.geteuid():
        own_env = {**os.environ, "HOME": str(user_home())}
        return subprocess.run(
            argv, input=stdin_data, capture_output=True, timeout=HELPER_TIMEOUT_S, env=own_env
        )
    account = pwd.getpwuid(uid)
    env = {
        "HOME": account.pw_dir,
        "USER": account.pw_name,
        "PATH": f"{account.pw_dir}/.local/bin:{account.pw_dir}/bin:{os.environ.get('PATH', os.defpath)}",
        "XDG_RUNTIME_DIR": f"/run/user/{uid}",
    }
    return subprocess.run(
        argv,
        input=stdin_data,
        capture_output=True,
        timeout=HELPER_TIMEOUT_S,
        env=env,
        cwd="/",
        user=uid,
        group=account.pw_gid,
        extra_groups=os.getgrouplist(account.pw_name, account.pw_gid),
    )


def _server_name(registry: str) -> str:
    return HUB_SERVER if registry == DOCKER_HUB else registry


def _text(document: Mapping[str, object], key: str) -> str:
    return os_text(str(document.get(key) or ""))
