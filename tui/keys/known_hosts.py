"""The hosts that this machine asks when it has no node of their mesh: `config/hosts.json`.

`qd deploy` adds a host with its ssh login. Every host that answers a command brings the list of its mesh up to date.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import lru_cache
from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

from agent.core.settings.option_parsers import host_port
from agent.process.home import Home, write_private
from discovery.errors import LocalError
from discovery.member import Addr

if TYPE_CHECKING:
    from agent.core.lists.nodes import ListedNode

WITHOUT_LOGIN_MAX = 64
"""Hosts of one mesh that are kept although this machine didn't deploy them."""


class SshLogin(msgspec.Struct, frozen=True, kw_only=True):
    """The login with which `qd deploy` reached a host."""

    to: str
    """`[USER@]HOST`, as it was typed."""
    user: str
    options: tuple[str, ...] = ()
    """Values for `ssh -o`."""
    python: str
    """Path of the agent's Python on the host."""
    agent: Addr | None = None
    """Address of the agent for programs on its own host."""

    @property
    def host(self) -> str:
        """The host as it was typed, without the user."""
        return self.to.rpartition("@")[2]


class KnownHost(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    mesh: str
    name: str
    id: str
    pub: bytes | None = None
    """The node's key. Until that is known, the id, which is a hash of the key, identifies the node."""
    addr: Addr | None = None
    """Address at which its mesh reaches it."""
    hostname: str | None = None
    """Name or address at which ssh reaches it from here."""
    login: SshLogin | None = None
    listed: bool = True
    """False while its mesh doesn't list it, as after `qd forget`. It isn't asked then, but keeps its login."""
    kind: str = ""
    tags: tuple[tuple[str, str], ...] = ()
    max_role: str = "admin"
    """A host with a lower one is asked last. A reinstalled host gets these three back, also while no other one answers."""
    behind_nat: bool = False
    through_ssh: bool = False
    """True if it answered through its ssh login the last time."""
    mesh_forgotten: bool = False
    """True from `qd meshes forget` until a host of its mesh answers again."""

    @property
    def addrs(self) -> list[Addr]:
        """Returns the addresses at which its agent may answer this machine."""
        if self.addr is None:
            return []
        return list(dict.fromkeys([(self.hostname or self.addr[0], self.addr[1]), self.addr]))


@lru_cache(maxsize=1)
def _decode_hosts(content: bytes) -> tuple[KnownHost, ...]:
    """Parses the file once for each content: a client reads it several times for each mesh."""
    return msgspec.json.decode(content, type=tuple[KnownHost, ...])


class KnownHosts:
    """The file. Its first host of a mesh is the one that answered last."""

    def __init__(self, home: Home) -> None:
        self.path = home.config / "hosts.json"

    def all(self) -> list[KnownHost]:
        try:
            return list(_decode_hosts(self.path.read_bytes()))
        except (FileNotFoundError, NotADirectoryError, PermissionError):
            return []
        except (OSError, ValueError, msgspec.MsgspecError) as error:
            raise LocalError(
                f"{self.path}: can't be read ({error}); delete it, and run `qd deploy` for your hosts again"
            ) from error

    def of(self, mesh: str) -> list[KnownHost]:
        """Returns the hosts of a mesh, in the order to ask them."""
        found = (host for host in self.all() if host.mesh == mesh and host.listed)
        return sorted(found, key=lambda host: host.max_role != "admin")

    def meshes(self) -> list[str]:
        """Returns the meshes that have a host to ask, by name."""
        return sorted({host.mesh for host in self.all() if host.listed})

    def forgotten_meshes(self) -> list[str]:
        """Returns those of `meshes` whose outage is no problem."""
        hosts = [host for host in self.all() if host.listed]
        watched = {host.mesh for host in hosts if not host.mesh_forgotten}
        return sorted({host.mesh for host in hosts} - watched)

    def forget_mesh(self, mesh: str) -> None:
        """Marks a mesh as forgotten. Its hosts keep their keys and logins."""

        def change(host: KnownHost) -> KnownHost:
            return replace(host, mesh_forgotten=True) if host.mesh == mesh else host

        self._change_or_fail(lambda hosts: list(map(change, hosts)))

    def with_id(self, node: str) -> KnownHost | None:
        return next((host for host in self.all() if host.id == node), None)

    def add(self, new: KnownHost) -> None:
        """Adds a host, or replaces the one of its name."""

        def change(hosts: list[KnownHost]) -> list[KnownHost]:
            return list({(host.mesh, host.name): host for host in (*hosts, new)}.values())

        self._change_or_fail(change)

    def _change_or_fail(self, change: Callable[[list[KnownHost]], list[KnownHost]]) -> None:
        try:
            self._change(change)
        except OSError as error:
            raise LocalError(
                f"{self.path}: {error.strerror}; it needs a writable disk with free space"
            ) from error

    def drop(self, node: str) -> None:
        """Removes the host with this id."""
        with contextlib.suppress(OSError):
            self._change(lambda hosts: [host for host in hosts if host.id != node])

    def retag(self, node: str, add: Mapping[str, str], remove: Collection[str]) -> None:
        """Notes that the host with this id has got and lost tags."""

        def change(host: KnownHost) -> KnownHost:
            tags = sorted(pair for pair in (dict(host.tags) | dict(add)).items() if pair[0] not in remove)
            return replace(host, tags=tuple(tags)) if host.id == node else host

        with contextlib.suppress(OSError):
            self._change(lambda hosts: list(map(change, hosts)))

    def update(self, answering: KnownHost, rows: Sequence[ListedNode]) -> None:
        """Stores what `updated` returns. A file that can't be written stays as it is."""
        with contextlib.suppress(OSError):
            self._change(lambda hosts: updated(hosts, answering, rows))

    def _change(self, change: Callable[[list[KnownHost]], list[KnownHost]]) -> None:
        if change(hosts := self.all()) == hosts:
            return
        self.path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        folder = os.open(self.path.parent, os.O_RDONLY)
        try:
            with contextlib.suppress(OSError):  # NFS locks no folders
                fcntl.flock(folder, fcntl.LOCK_EX)
            write_private(self.path, msgspec.json.format(msgspec.json.encode(change(self.all()))) + b"\n")
        finally:
            os.close(folder)


def updated(hosts: Iterable[KnownHost], answering: KnownHost, rows: Sequence[ListedNode]) -> list[KnownHost]:
    """Returns the hosts after a node has answered with these rows of its mesh, which include the nodes that are away.

    A node that knows no other host may never have met its mesh, so it takes no host off the list.
    """
    mesh, hosts = answering.mesh, list(hosts)
    before = {host.name: host for host in hosts if host.mesh == mesh}
    # If two nodes have the same name, the running one wins.
    running_last = sorted(rows, key=lambda row: row.is_up)
    by_name = {row.name: row for row in running_last if row.is_host}
    found = dict(before)
    if answering.name in by_name:
        old = before.get(answering.name, answering)
        now = replace(old, id=answering.id, pub=answering.pub, through_ssh=answering.through_ssh)
        found = {answering.name: now} | {name: host for name, host in before.items() if name != now.name}
    for name, row in by_name.items():
        found[name] = as_in_row(found.get(name) or KnownHost(mesh=mesh, name=name, id=""), row)
    if by_name.keys() - {answering.name}:
        found = {
            name: host if name in by_name else replace(host, listed=False)
            for name, host in found.items()
            if name in by_name or host.login is not None
        }
    too_many = [name for name, host in found.items() if host.login is None][WITHOUT_LOGIN_MAX:]
    kept = [replace(host, mesh_forgotten=False) for name, host in found.items() if name not in too_many]
    return sorted([*kept, *(host for host in hosts if host.mesh != mesh)], key=lambda host: host.mesh)


def as_in_row(host: KnownHost, row: ListedNode) -> KnownHost:
    """Returns a host with the id, address and settings in the row of its node."""
    node = row.id
    addr = host.addr
    if host.id not in ("", node) and not row.is_up:
        return host  # the row is of the node that had this name before
    with contextlib.suppress(ValueError):
        addr = host_port(row.addr or "")
    if row.is_up or not host.id:
        host = replace(with_settings(host, row), behind_nat=row.behind_nat is True)
    return replace(host, id=node, pub=host.pub if host.id == node else None, addr=addr, listed=True)


def with_settings(host: KnownHost, row: ListedNode) -> KnownHost:
    """Returns a host with the kind, tags and `max_role` in the row of its node."""
    tags = tuple(sorted(row.tags.items()))
    return replace(host, kind=row.kind or host.kind, tags=tags, max_role=row.max_role or "admin")
