"""Replaces host names in imported monitors with the addresses of the mesh's hosts and containers.

This applies to names that only the previous monitoring tool could resolve, such as the name of a Docker container.
"""

import ipaddress
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from urllib.parse import urlsplit

from agent.protocol.lists.services import ListedService
from agent.protocol.ops.endpoint import Endpoint, parse_check_url
from discovery.errors import LocalError
from discovery.wording import some_names
from tui.model.importing.monitor import Monitor, url_authority
from tui.model.spec.check_entries import Value

MYSQL_PORT = 3306
DOCKER_NETWORK = ipaddress.ip_network("172.17.0.0/16")
LOCAL_DOMAINS = (".localhost", ".docker.internal", ".containers.internal", ".svc", ".cluster.local")


@dataclass(frozen=True)
class MeshTargets:
    """The mesh's hosts and containers, for resolving a short name such as `db` in an imported monitor's URL."""

    addresses: Mapping[str, str] = field(default_factory=dict)
    """The address of each host, by its lower-case name."""
    containers: Sequence[ListedService] = ()


def adapt_target(monitor: Monitor, keys: dict[str, Value], mesh: MeshTargets) -> None:
    """Replaces a local name in a check's URL, such as a container name, with an address that the mesh can reach.

    Changes the check's settings `keys` in place. If there is no such address, records the reason in `monitor`.
    """
    try:
        endpoint = parse_check_url(str(keys["url"]))
    except LocalError:
        return  # validating the entry reports this
    host = endpoint.connect_host
    if host and _is_local_only(host.removesuffix(".")):
        _translate(monitor, keys, endpoint, host.lower(), mesh)
    if endpoint.scheme == "tcp" and endpoint.port == MYSQL_PORT and "on" not in keys:
        monitor.notes.append(
            "MySQL and MariaDB block another host that keeps connecting without a login; "
            'check tcp://127.0.0.1:3306 with on = "node=NAME"'
        )


def _translate(
    monitor: Monitor, keys: dict[str, Value], endpoint: Endpoint, host: str, mesh: MeshTargets
) -> None:
    containers = [row for row in mesh.containers if host in (row.name.lower(), row.compose_service)]
    candidates = [f"{row.node}/{row.name}" for row in containers]
    is_mesh_host = host in mesh.addresses and host != "localhost"
    if is_mesh_host:
        candidates.append(f"the host {host}")
    if len(candidates) > 1:
        monitor.obstacles.append(f"{host} may mean {some_names(candidates)}; specify the address")
    elif is_mesh_host:
        _point_at(keys, endpoint, url_authority(mesh.addresses[host], urlsplit(str(keys["url"])).port))
        monitor.notes.append(f"the host {host} is checked at its current address, {mesh.addresses[host]}")
    elif containers:
        _point_at_container(monitor, keys, endpoint, containers[0])
    else:
        monitor.obstacles.append(
            f"{host} may exist only where the old monitor runs; use an address that your hosts can reach, or set `on`"
        )


def _point_at_container(
    monitor: Monitor, keys: dict[str, Value], endpoint: Endpoint, container: ListedService
) -> None:
    protocol = "udp" if endpoint.check_kind.transport == "udp" else "tcp"
    published = (container.published or {}).get(f"{endpoint.port}/{protocol}")
    subject = f"the container {container.node}/{container.name}"
    if published is None:
        monitor.obstacles.append(
            f"{subject} publishes no fixed port for this check; publish one, or rely on `service failed`"
        )
        return
    _point_at(keys, endpoint, published)
    keys["on"] = f"node={container.node}"
    monitor.notes.append(f"{subject} is checked at its published port, {published}")
    if endpoint.scheme == "tcp":
        monitor.notes.append("Docker accepts connections there even if nothing listens inside the container")


def _point_at(keys: dict[str, Value], original: Endpoint, address: str) -> None:
    """Points the check's URL at `address`, and keeps the original host name for TLS and the Host header."""
    keys["url"] = urlsplit(str(keys["url"]))._replace(netloc=address).geturl()
    if original.uses_tls:
        keys.setdefault("tls_name", original.host)
    headers = keys.get("headers", {})
    if original.uses_http and isinstance(headers, Mapping) and "host" not in map(str.lower, headers):
        keys["headers"] = {**headers, "Host": original.host_header}


def _is_local_only(host: str) -> bool:
    """Returns True for a loopback address, and for a name or address that may only work inside a container network."""
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return "." not in host or host.endswith(LOCAL_DOMAINS)
    return address.is_loopback or address.is_unspecified or address in DOCKER_NETWORK
