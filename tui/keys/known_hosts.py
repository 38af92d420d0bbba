"""Stores in `config/hosts.json` the hosts that the CLI connects to when no node of their mesh runs locally.

`qd deploy` adds a host with its ssh login. Whenever a host responds to a command, its node list refreshes the stored
hosts of its mesh.
"""

import contextlib
import fcntl
import logging
import os
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import lru_cache

import msgspec
from msgspec.structs import replace

from agent.protocol.settings.option_parsers import host_port
from agent.system.files.small_files import make_folder
from agent.system.home import Home, write_private
from discovery.error_log import log_and_ignore
from discovery.errors import LocalError
from discovery.member import Addr, addr_text
from tui.keys.known_agents import KnownAgents
lazy from agent.protocol.lists.nodes import ListedNode

logger = logging.getLogger(__name__)

WITHOUT_LOGIN_MAX = 64
"""Maximum number of stored hosts per mesh that were not deployed from this machine."""


class SshLogin(msgspec.Struct, frozen=True, kw_only=True):
    """The login with which `qd deploy` reached a host."""

    to: str
    """The ssh destination `[USER@]HOST`, as the user typed it."""
    user: str
    options: tuple[str, ...] = ()
    """Values for `ssh -o`."""
    python: str
    """Path of the agent's Python on the host."""
    agent: Addr | None = None
    """Address of the agent for programs on its own host."""

    @property
    def host(self) -> str:
        """The host name or address as the operator typed it, without `USER@`."""
        return self.to.rpartition("@")[2]


class KnownHost(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The connection details of one host.

    `kind`, `tags`, `max_role` and `read_only` let a reinstall restore the settings even if no other host responds.
    """

    mesh: str
    name: str
    id: str
    pub: bytes | None = None
    """The node's public key. While the key is unknown, the node is verified by its id, which is derived from the key."""
    addr: Addr | None = None
    """The address at which the other nodes of the mesh reach the host."""
    hostname: str | None = None
    """The name or address that ssh on this machine uses for the host."""
    login: SshLogin | None = None
    listed: bool = True
    """False if the mesh no longer lists the host, as after `qd forget`. The host is not contacted, but keeps its login."""
    kind: str = ""
    tags: tuple[tuple[str, str], ...] = ()
    max_role: str = "admin"
    """The highest role that the host grants. Hosts with a role below `admin` are contacted last."""
    read_only: bool = False
    behind_nat: bool = False
    through_ssh: bool = False
    """True if the last successful connection went through the host's ssh login."""
    mesh_forgotten: bool = False
    """True after `qd meshes forget`, until a host of the mesh responds again."""

    @property
    def addrs(self) -> list[Addr]:
        """The addresses to try when connecting to the host's agent, in order."""
        if self.addr is None:
            return []
        ip, port = self.addr
        return list(dict.fromkeys([(self.hostname or ip, port), self.addr]))


@lru_cache(maxsize=1)
def _decode_hosts(content: bytes) -> tuple[KnownHost, ...]:
    """Parses `hosts.json`. The result is cached, because a client reads the file several times per mesh."""
    return msgspec.json.decode(content, type=tuple[KnownHost, ...])


class KnownHosts:
    """Reads and updates `config/hosts.json`. Within each mesh, the host that responded most recently comes first."""

    def __init__(self, home: Home) -> None:
        self.path = home.config / "hosts.json"
        self._pins = KnownAgents(home)

    def all(self) -> list[KnownHost]:
        try:
            return list(_decode_hosts(self.path.read_bytes()))
        except FileNotFoundError, NotADirectoryError, PermissionError:
            return []
        except (OSError, ValueError, msgspec.MsgspecError) as error:
            raise LocalError(
                f"{self.path}: can't be read ({error}); delete it, and run `qd deploy` for your hosts again"
            ) from error

    def of(self, mesh: str) -> list[KnownHost]:
        """Returns the hosts of a mesh, in the order in which to contact them."""
        hosts = (host for host in self.all() if host.mesh == mesh and host.listed)
        return sorted(hosts, key=lambda host: host.max_role != "admin")

    def meshes(self) -> list[str]:
        """Returns the sorted mesh names of the stored hosts, ignoring hosts that their mesh no longer lists."""
        return sorted({host.mesh for host in self.all() if host.listed})

    def forgotten_meshes(self) -> list[str]:
        """Returns the meshes marked by `qd meshes forget`, whose outage is not reported as a problem."""
        hosts = [host for host in self.all() if host.listed]
        watched = {host.mesh for host in hosts if not host.mesh_forgotten}
        return sorted({host.mesh for host in hosts} - watched)

    def forget_mesh(self, mesh: str) -> None:
        """Marks a mesh as forgotten. Its hosts keep their keys and logins."""

        def change(host: KnownHost) -> KnownHost:
            return replace(host, mesh_forgotten=True) if host.mesh == mesh else host

        self._change_or_fail(lambda hosts: list(map(change, hosts)))

    def unlist(self, nodes: Collection[str]) -> None:
        """Stops commands from contacting the hosts with these ids. Their settings stay stored for a later `qd deploy`."""

        def change(host: KnownHost) -> KnownHost:
            return replace(host, listed=False) if host.id in nodes else host

        with log_and_ignore(logger, "updating the known hosts", OSError):
            self._change(lambda hosts: list(map(change, hosts)))
            self._pins.drop_nodes(nodes)

    def with_id(self, node: str) -> KnownHost | None:
        return next((host for host in self.all() if host.id == node), None)

    def add(self, new: KnownHost) -> None:
        """Adds a host, replacing any host of its mesh with the same name or id."""

        def change(hosts: list[KnownHost]) -> list[KnownHost]:
            hosts = _renamed(hosts, new.mesh, {new.id: new.name})
            return list({(host.mesh, host.name): host for host in (*hosts, new)}.values())

        self._change_or_fail(change)

    def drop(self, node: str) -> None:
        """Removes the host with this id."""
        with log_and_ignore(logger, "updating the known hosts", OSError):
            self._change(lambda hosts: [host for host in hosts if host.id != node])

    def retag(self, node: str, add: Mapping[str, str], remove: Collection[str]) -> None:
        """Adds and removes stored tags of the host with this id."""

        def change(host: KnownHost) -> KnownHost:
            if host.id != node:
                return host
            merged = dict(host.tags) | dict(add)
            tags = sorted((key, value) for key, value in merged.items() if key not in remove)
            return replace(host, tags=tuple(tags))

        with log_and_ignore(logger, "updating the known hosts", OSError):
            self._change(lambda hosts: list(map(change, hosts)))

    def update(
        self, responder: KnownHost, rows: Sequence[ListedNode], removed_ids: Collection[str] = ()
    ) -> None:
        """Merges the node list that the host `responder` sent into the file. Write errors are ignored.

        A host that is dropped also loses its pinned keys, because commands would otherwise fall back to that host.
        """
        with log_and_ignore(logger, "updating the known hosts", OSError):
            former_ids = {host.id for host in self.all()}
            self._change(lambda hosts: merge_node_list(hosts, responder, rows, removed_ids))
            self._pins.drop_nodes(former_ids - {host.id for host in self.all()})

    def would_change_hosts(
        self, responder: KnownHost, rows: Sequence[ListedNode], removed_ids: Collection[str]
    ) -> bool:
        """Returns True if `update` would add or remove a host, or change a host's name, address or limits."""
        hosts = self.all()
        return _trusted_fields(merge_node_list(hosts, responder, rows, removed_ids)) != _trusted_fields(hosts)

    def _change_or_fail(self, change: Callable[[list[KnownHost]], list[KnownHost]]) -> None:
        try:
            self._change(change)
        except OSError as error:
            advice = "it needs a writable disk with free space"
            raise LocalError(f"{self.path}: {error.strerror}; {advice}") from error

    def _change(self, change: Callable[[list[KnownHost]], list[KnownHost]]) -> None:
        """Applies `change` to the stored hosts under a lock. Writes nothing if the hosts stay the same."""
        hosts = self.all()
        if change(hosts) == hosts:
            return
        make_folder(self.path.parent)
        folder = os.open(self.path.parent, os.O_RDONLY)
        try:
            with log_and_ignore(logger, "locking the known hosts", OSError):  # NFS can't lock folders
                fcntl.flock(folder, fcntl.LOCK_EX)
            # Read the file again, because another command may have changed it before the lock was taken.
            content = msgspec.json.encode(change(self.all()))
            write_private(self.path, msgspec.json.format(content) + b"\n")
        finally:
            os.close(folder)


def _trusted_fields(hosts: Iterable[KnownHost]) -> set[tuple[object, ...]]:
    """Returns the security-relevant fields of each listed host: its name, id, address and access limits.

    They decide which hosts are contacted first, and which limits a reinstall restores.
    """
    return {(host.name, host.id, host.addr, host.max_role, host.read_only) for host in hosts if host.listed}


def _renamed(hosts: Iterable[KnownHost], mesh: str, names: Mapping[str, str]) -> list[KnownHost]:
    """Updates the names of the hosts of `mesh`, so that a renamed host keeps its ssh login. `names` maps ids to names."""
    return [
        replace(host, name=names[host.id]) if host.mesh == mesh and host.id and host.id in names else host
        for host in hosts
    ]


def merge_node_list(
    hosts: Iterable[KnownHost],
    responder: KnownHost,
    rows: Sequence[ListedNode],
    removed_ids: Collection[str] = (),
) -> list[KnownHost]:
    """Merges the node list that the host `responder` sent, including offline nodes, into the known hosts.

    `removed_ids` are the nodes that the mesh has forgotten or locked out. They matter only if `rows` has no other host.
    """
    mesh = responder.mesh
    hosts = _renamed(hosts, mesh, {row.id: row.name for row in rows if row.is_up})
    mesh_hosts = {host.name: host for host in hosts if host.mesh == mesh}
    other_hosts = [host for host in hosts if host.mesh != mesh]
    if responder.addr is not None:
        # A host is stored under its address until it responds.
        mesh_hosts.pop(addr_text(responder.addr), None)
    # If two nodes have the same name, the running one wins.
    running_last = sorted(rows, key=lambda row: row.is_up)
    rows_by_name = {row.name: row for row in running_last if row.is_host}

    if responder.name in rows_by_name:
        # Move the responder to the front, so that the next command tries it first.
        stored = mesh_hosts.pop(responder.name, responder)
        first = replace(stored, id=responder.id, pub=responder.pub, through_ssh=responder.through_ssh)
        mesh_hosts = {responder.name: first} | mesh_hosts
    for name, row in rows_by_name.items():
        stored = mesh_hosts.get(name) or KnownHost(mesh=mesh, name=name, id="")
        mesh_hosts[name] = update_from_row(stored, row)
    if lists_other_hosts(responder, rows):
        listed_names = set(rows_by_name)
    else:
        # This node may never have reached its mesh, so a missing row says nothing.
        listed_names = {name for name, host in mesh_hosts.items() if host.id not in removed_ids}
    mesh_hosts = _remove_unlisted(mesh_hosts, listed_names)

    retained = [replace(host, mesh_forgotten=False) for host in _limit_hosts_without_login(mesh_hosts)]
    return sorted([*retained, *other_hosts], key=lambda host: host.mesh)


def lists_other_hosts(responder: KnownHost, rows: Sequence[ListedNode]) -> bool:
    return any(row.is_host and row.name != responder.name for row in rows)


def _remove_unlisted(hosts: Mapping[str, KnownHost], listed_names: Collection[str]) -> dict[str, KnownHost]:
    """Drops the hosts that the mesh no longer lists. A host with an ssh login is only marked as unlisted."""
    remaining = {}
    for name, host in hosts.items():
        if name in listed_names:
            remaining[name] = host
        elif host.login is not None:
            remaining[name] = replace(host, listed=False)
    return remaining


def _limit_hosts_without_login(hosts: Mapping[str, KnownHost]) -> list[KnownHost]:
    excess = [name for name, host in hosts.items() if host.login is None][WITHOUT_LOGIN_MAX:]
    return [host for name, host in hosts.items() if name not in excess]


def update_from_row(host: KnownHost, row: ListedNode) -> KnownHost:
    """Returns a copy of the host with the id, address and settings from its row in the node list."""
    if host.id not in ("", row.id) and not row.is_up:
        return host  # The row belongs to an earlier node with the same name.
    with contextlib.suppress(ValueError):
        host = replace(host, addr=host_port(row.addr or ""))
    if row.is_up or not host.id:
        host = replace(
            host,
            kind=row.kind or host.kind,
            tags=tuple(sorted(row.tags.items())),
            max_role=row.max_role or "admin",
            read_only=row.read_only,
            behind_nat=row.behind_nat is True,
        )
    return replace(host, id=row.id, pub=host.pub if host.id == row.id else None, listed=True)
