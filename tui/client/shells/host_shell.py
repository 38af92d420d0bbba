"""Builds the ssh command line for a shell on a node's host, either direct or tunnelled through the mesh.

Used by `qd ssh` and by the console's shell key (`tui.console.suspend`).
"""

import asyncio
import logging
import os
import shlex
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from agent.protocol.api.operations import TargetRequest
from agent.protocol.api.sshd import CONNECT, SSHD
from agent.protocol.restrictions import READ_ONLY, Effect, require_allowed
from agent.protocol.settings.option_parsers import host_port
from agent.system.home import Home, write_private
from discovery.error_log import log_and_ignore
from discovery.errors import LocalError, QuarterdeckError, Refused, RemoteError, Unreachable
from discovery.member import Addr, addr_text
from discovery.sshkey import blob_of, fingerprint
from tui.client import attach
from tui.client.ssh.openssh import (
    FOREGROUND,
    UNSHARED,
    escape_percent,
    option_args,
    split_option,
    ssh_settings,
)
from tui.client.ssh.ssh_failure import changed_key_text, reject_changed_key_options
from tui.keys.known_hosts import KnownHosts, SshLogin
lazy from agent.protocol.lists.nodes import ListedNode
lazy from discovery.links import Tunnel
lazy from discovery.links.host_key import host_key_at
lazy from tui.client.client import Client

logger = logging.getLogger(__name__)

NO_SSHD = "no_sshd"
"""Error code of an agent that finds no sshd on 127.0.0.1. An sshd may still listen on the host's other addresses."""
NO_TUNNEL_CODES = ("in_update", "gone", NO_SSHD, READ_ONLY)
"""Error codes that rule out a tunnel through the mesh, but not a direct connection to the host's sshd."""
CONNECT_TIMEOUT_S = 20.0
DIRECT_TIMEOUT_S = 1.0
"""Timeout for probing a host's sshd directly. After a timeout, ssh is tunnelled through the mesh."""
VERIFIED_FOR_S = 60.0
SSH_PORT = 22
HOST_KEY_OPTIONS = ("stricthostkeychecking", "userknownhostsfile", "globalknownhostsfile", "hostkeyalias")
"""Options of ssh that decide which host keys it accepts."""
IDENTITY_OPTIONS = ("identityfile", "identitiesonly", "identityagent", "certificatefile", "pkcs11provider")
"""Options of ssh that decide with which key it logs in."""
SIGNATURE_ALGORITHMS = {"ssh-rsa": "rsa-sha2-512,rsa-sha2-256"}
"""Maps a host key type to its signature algorithms, for the types where the names differ."""


@dataclass(frozen=True)
class SshRoute:
    """The route that the system's ssh takes to the host of a node."""

    name: str
    route: str
    """`direct` for a plain TCP connection, or `mesh` for a tunnel through the agents."""
    options: tuple[str, ...]
    """Values for `ssh -o`."""
    host_key_error: str = ""
    """The reason why ssh would refuse the host's key; empty where it accepts the key."""
    login: SshLogin | None = None
    """The ssh login that `qd deploy` used for this host. Supplies the default user and identity files."""

    def command(self, user: str = "", options: Sequence[str] = (), argv: Sequence[str] = ()) -> list[str]:
        """Returns the ssh command line that runs `argv`, or a shell, on the host.

        ssh uses the first value of each option, so the operator's `options` override Quarterdeck's, which override
        ~/.ssh/config. Connection sharing is always off. Raises LocalError if ssh would reject the host's key.
        """
        overrides_key_check = any(option.lower().startswith(HOST_KEY_OPTIONS) for option in options)
        if self.host_key_error and not overrides_key_check:
            raise LocalError(self.host_key_error)

        # `self.options` are Quarterdeck's options for this route; `options` are the operator's.
        defaults = [
            *FOREGROUND,
            "SessionType=default",
            "RequestTTY=auto",
            "ExitOnForwardFailure=no",
            *self.options,
        ]
        wants_forwarding = any("forward=" in option.lower().replace(" ", "=") for option in options)
        if argv and not wants_forwarding:
            # As in scp: a command shouldn't fail because another session holds a port that ~/.ssh/config forwards.
            defaults.insert(0, "ClearAllForwardings=yes")

        host = self.name
        if self.login is not None:
            host = self.login.host  # ~/.ssh/config may have its keys under this name
            defaults += [
                option for option in self.login.options if split_option(option)[0] in IDENTITY_OPTIONS
            ]
            has_user_option = any(split_option(option)[0] == "user" for option in options)
            if not user and not has_user_option:
                user = self.login.user
        destination = f"{user}@{host}" if user else host
        return ["ssh", *option_args((*UNSHARED, *options, *defaults)), "--", destination, *argv]


class HostKeyFile:
    """A known_hosts file with the sshd host key reported by a node's agent.

    The key is stored under the node's id, so that two sites with the same private address don't clash.
    """

    def __init__(self, home: Home, node: str) -> None:
        self.node = node
        self.path: Path = home.config / "ssh_hosts" / node
        self.key = ""
        self.port = SSH_PORT
        with log_and_ignore(logger, "reading the stored host key", OSError, ValueError, IndexError):
            _, kind, blob, *comment = self.path.read_text().splitlines()[0].split()
            # The comment field holds the port. It is absent if ssh wrote the line when the operator accepted the key.
            if comment:
                self.port = int(comment[0])
            self.key = f"{kind} {blob}"

    def store(self, key: str, port: int) -> None:
        if (key, port) != (self.key, self.port):
            self.key = key
            self.port = port
            write_private(self.path, f"{self.node} {key} {port}\n".encode())
            os.utime(self.path, (0, 0))  # not verified yet

    def mark_verified(self) -> None:
        """Records, in the file's modification time, that the host's sshd has just presented the stored key."""
        with log_and_ignore(logger, "marking the host key as verified", OSError):
            os.utime(self.path)

    @property
    def is_recently_verified(self) -> bool:
        """True if the sshd presented the stored key within VERIFIED_FOR_S.

        Saves another probe, because an sshd blocks clients that often connect without logging in.
        """
        try:
            return bool(self.key) and 0 <= time.time() - self.path.stat().st_mtime < VERIFIED_FOR_S
        except OSError:
            return False

    @property
    def options(self) -> tuple[str, ...]:
        """The ssh options that make ssh accept only the stored host key."""
        file = f'UserKnownHostsFile="{escape_percent(str(self.path))}"'
        kind = self.key.partition(" ")[0]
        return (
            f"HostKeyAlias={self.node}",
            file,
            "CheckHostIP=no",
            "StrictHostKeyChecking=yes",
            "GlobalKnownHostsFile=/dev/null",
            "KnownHostsCommand=none",
            "VerifyHostKeyDNS=no",
            "UpdateHostKeys=no",
            f"HostKeyAlgorithms={SIGNATURE_ALGORITHMS.get(kind, kind)}",
        )


async def find_route(
    client: Client, row: ListedNode, home: Home, operator_key: Path | None = None
) -> SshRoute:
    """Returns the ssh route to a node's host: direct if its sshd is reachable, otherwise through the mesh.

    Raises Refused if the operator's role forbids a shell, or with the code `no_sshd` or `visitor`.
    Raises Unreachable if neither route works.
    """
    if attach.ssh_session_client is not None:
        raise Refused("visitor", "not available over ssh; connect to that host with your own ssh")
    known_host = KnownHosts(home).with_id(row.id)
    login = known_host.login if known_host else None
    try:
        route = await _choose_route(client, row, home, operator_key, login)
        return replace(route, login=login)
    except (Unreachable, Refused) as error:
        if login is None or _forbids_shell(error):
            raise
        logger.debug("shell on %s: falling back to the login of `qd deploy`: %s", row.name, error)
        return route_of_deploy(row.name, login)


def route_of_deploy(name: str, login: SshLogin) -> SshRoute:
    """Returns the ssh route that `qd deploy` used, as a fallback for a host whose agent doesn't respond.

    ssh checks the host key against the operator's known_hosts, and rejects a changed key.
    """
    settings = ssh_settings(login.to, login.options)
    strict = reject_changed_key_options(settings.get("stricthostkeychecking", ""))
    return SshRoute(name, "direct", (*strict, *login.options), login=login)


def _forbids_shell(error: QuarterdeckError) -> bool:
    """Returns True if the agent denied the shell, in which case no other route may be tried."""
    return isinstance(error, Refused) and error.code not in NO_TUNNEL_CODES


async def _choose_route(
    client: Client, row: ListedNode, home: Home, operator_key: Path | None, login: SshLogin | None
) -> SshRoute:
    node = row.id
    name = row.name
    pin = HostKeyFile(home, node)
    agent_error: QuarterdeckError | None = None
    try:
        key, port = await _sshd_key(client, node)
        pin.store(key, port)
    except (Unreachable, Refused) as error:
        if _forbids_shell(error):
            raise
        logger.debug("shell on %s: no host key from its agent (%s)", name, type(error).__name__)
        agent_error = error  # a direct connection doesn't need the agent

    probed = await _probe_sshd(row, pin)
    if probed is not None:
        addr, key = probed
        logger.debug("shell on %s: connecting directly to %s", name, addr_text(addr))
        return await _direct_route(row, addr, key, pin, login)
    if agent_error is not None:
        raise agent_error
    require_allowed(name, row.restriction, Effect.FORWARD_SSH)

    logger.debug("shell on %s: no direct connection; tunnelling through the mesh", name)
    is_known_agent = client.entry is not None or KnownHosts(home).with_id(client.id) is not None
    via = client.id if is_known_agent else addr_text(client.link.addr)
    proxy = mesh_tunnel_options(node, ("--via", via), home, operator_key)
    return SshRoute(name, "mesh", (*proxy, "CanonicalizeHostname=no", *pin.options))


async def _direct_route(
    row: ListedNode, addr: Addr, key: str, pin: HostKeyFile, login: SshLogin | None
) -> SshRoute:
    """Returns the route to the sshd at `addr`, which has presented the host key `key`."""
    name = row.name
    options = (
        f"HostName={escape_percent(addr[0])}",
        f"Port={addr[1]}",
        "ProxyCommand=none",
        "AddressFamily=any",
        "ConnectTimeout=10",
    )
    if pin.key:
        return SshRoute(name, "direct", (*options, *pin.options))

    # The agent has never reported a key, so the operator's own known_hosts decides.
    names = [name, row.host or name]
    if login is not None:
        names.insert(0, login.host)
    settings = await asyncio.to_thread(ssh_settings, names[0])
    alias = await asyncio.to_thread(_known_hosts_alias, settings, names, addr, key)
    if alias:
        return SshRoute(name, "direct", (*options, f"HostKeyAlias={alias}", "CheckHostIP=no"))
    if _can_accept_new_key(settings):
        return SshRoute(name, "direct", options)
    host_key_error = (
        f"{name}: its agent can't report the host's key, and your known_hosts has none for {addr[0]}; "
        f"log in there once with your own ssh, and compare the key"
    )
    return SshRoute(name, "direct", options, host_key_error)


async def open_sshd_tunnel(client: Client, node: str) -> Tunnel:
    """Opens a tunnel through the mesh to the sshd of a node's host. Raises Refused or Unreachable."""
    request = await client.with_ticket(CONNECT, TargetRequest(target=node))
    return await client.link.tunnel(CONNECT, request, CONNECT_TIMEOUT_S)


async def _sshd_key(client: Client, node: str) -> tuple[str, int]:
    """Returns the host key and the port of a node's sshd, as the node reports them."""
    response = await client.ask(SSHD, TargetRequest(target=node))
    key = response.get("key")
    port = response.get("port")
    if not isinstance(key, str) or len(key.split()) != 2 or not isinstance(port, int):
        raise RemoteError(f"{client.name}: reports no sshd host key")
    return key, port


async def _probe_sshd(row: ListedNode, pin: HostKeyFile) -> tuple[Addr, str] | None:
    """Connects directly to a node's sshd, and returns its address and host key.

    Returns None if nothing responds, or if the key differs from the pinned key. Without a pinned key any key passes,
    because ssh then checks it against the operator's known_hosts.
    """
    try:
        addr = (host_port(row.addr or "")[0], pin.port)
        if pin.is_recently_verified:
            return addr, pin.key
        key = await host_key_at(addr, DIRECT_TIMEOUT_S)
    except (ValueError, Unreachable) as error:
        logger.debug("shell on %s: probing its sshd failed (%s)", row.name, type(error).__name__)
        return None

    if pin.key == key:
        pin.mark_verified()
    elif pin.key:
        logger.debug("shell on %s: the sshd at its address has a different host key", row.name)
        return None
    return addr, key


def _known_hosts_alias(settings: Mapping[str, str], names: Sequence[str], addr: Addr, key: str) -> str:
    """Returns the name under which the operator's known_hosts files list a host, or "" if they don't.

    Raises LocalError if the host key has changed: the files don't have `key`, but another key of the same type.
    """
    key_fields = key.split()
    mismatches: list[tuple[str, str, list[str]]] = []
    for name in _lookup_names(settings, names, addr):
        for file in _known_hosts_files(settings):
            lines = _output_lines("ssh-keygen", "-F", name, "-f", file)
            stored_keys = [line.split()[1:3] for line in lines if not line.startswith(("#", "@"))]
            if key_fields in stored_keys:
                return escape_percent(name)
            mismatches += [(name, file, stored) for stored in stored_keys]

    for name, file, stored in mismatches:
        is_same_type = stored[:1] == key_fields[:1]
        if is_same_type:
            raise LocalError(changed_key_text(name, file, fingerprint(blob_of(key))))
    if mismatches:
        # Only keys of other types are stored. ssh will ask the host for one of those types.
        name, _, _ = mismatches[0]
        return escape_percent(name)
    return ""


def _lookup_names(settings: Mapping[str, str], names: Sequence[str], addr: Addr) -> list[str]:
    """Returns all names that a known_hosts file may use for a host, as `[name]:port` for a non-standard port."""
    address, port = addr
    candidates = [settings.get("hostkeyalias", ""), *names, settings.get("hostname", ""), address]
    unique = [name for name in dict.fromkeys(candidates) if name]
    if port == SSH_PORT:
        return unique
    return [f"[{name}]:{port}" for name in unique]


def _known_hosts_files(settings: Mapping[str, str]) -> list[str]:
    files = settings.get("userknownhostsfile", "").split() + settings.get("globalknownhostsfile", "").split()
    return list(dict.fromkeys(str(Path(file).expanduser()) for file in files))


def _can_accept_new_key(settings: Mapping[str, str]) -> bool:
    """Returns True if ssh would accept an unknown host key, or could ask the operator about it."""
    checking = settings.get("stricthostkeychecking", "ask")
    if checking == "ask":
        return _has_terminal()
    return checking in ("no", "false", "off", "accept-new")


def _output_lines(*command: str) -> list[str]:
    """Returns the output lines of a program; none if it fails."""
    try:
        result = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, timeout=CONNECT_TIMEOUT_S
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        logger.debug("searching a known_hosts file failed (%s)", type(error).__name__)
        return []
    return result.stdout.decode("utf-8", "replace").splitlines()


def _has_terminal() -> bool:
    """Returns True if this process has a controlling terminal. ssh prompts there, even if its stdin is redirected."""
    try:
        os.close(os.open("/dev/tty", os.O_RDWR))
    except OSError:
        return False
    return True


def mesh_tunnel_options(
    node: str, agent: Sequence[str], home: Home, operator_key: Path | None
) -> tuple[str, ...]:
    """Returns the ssh options that tunnel to a node's host, with `qd connect` as ProxyCommand.

    `agent` has the `qd` flags that select the agent at which the tunnel starts.
    """
    argv = [sys.executable, "-P", "-m", "tui.cli", "connect", *agent]
    if home.root is not None:
        argv += ["--home", str(home.root)]
    if operator_key is not None:
        argv += ["--operator-key", str(operator_key)]
    argv.append(node)
    return f"ProxyCommand={escape_percent(shlex.join(argv))}", "ProxyUseFdpass=no"


async def shell_command(
    home: Home, operator_key: Path | None, client: Client, row: ListedNode, argv: Sequence[str] = ()
) -> list[str]:
    """Returns the ssh command line that runs `argv`, or a shell, on a node's host.

    Raises Refused or Unreachable if there is no route.
    """
    try:
        client = await client.closest_to(row.mesh)
    except QuarterdeckError as error:
        logger.debug("shell on %s: its mesh is unavailable (%s)", row.name, type(error).__name__)
        client = client.for_mesh(None)  # the ssh login of the deploy may still work
    route = await find_route(client, row, home, operator_key)
    return route.command(options=["RequestTTY=yes"] if argv else [], argv=argv)
