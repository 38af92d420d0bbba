"""Inspects Docker and Podman containers, and gives typed access to the result."""

import asyncio
import re
from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from typing import NamedTuple
lazy from urllib.parse import quote

from agent.host.services.containers.container_state import container_state, mapping, parse_time_ms
from agent.host.services.containers.container_units import BootRules
from agent.host.services.containers.docker_api import DockerApi
from agent.system.runtime.event_log import wall_ms
from discovery.errors import Refused
from discovery.member import addr_text

PUBLISHED_MAX = 32
"""Maximum number of published ports whose addresses are listed. A container can publish a large range."""
STORAGE_ID = re.compile(r"[0-9a-f]{64}")
CONCURRENT_REQUESTS = 25
MONITORED_KEYS = ("Created", "Dependencies", "GraphDriver", "Image", "Mounts", "RestartCount", "State")
"""Keys that `inspect_all` keeps. A complete inspection takes 30 kB, and the heap never quite shrinks after a peak."""
MONITORED_SETTINGS = {
    "Config": ("AttachStdout", "Healthcheck", "Image", "Labels", "StopSignal", "Tty"),
    "HostConfig": ("AutoRemove", "LogConfig", "NetworkMode", "PidMode", "PortBindings", "RestartPolicy"),
}


class Container(NamedTuple):
    """A Docker or Podman container, with typed access to the result of inspecting it."""

    engine: DockerApi
    id: str
    name: str
    details: Mapping[str, object]
    """JSON response of the engine's inspect endpoint, as `docker inspect` prints it. `inspect_all` omits parts."""

    @property
    def state(self) -> Mapping[str, object]:
        return mapping(self.details.get("State"))

    @property
    def pid(self) -> int | None:
        pid = self.state.get("Pid")
        return pid if isinstance(pid, int) and pid > 0 else None

    @property
    def has_tty(self) -> bool:
        return bool(mapping(self.details.get("Config")).get("Tty"))

    def label(self, key: str) -> str:
        """Returns the value of a label; empty if the container lacks that label."""
        labels = mapping(mapping(self.details.get("Config")).get("Labels"))
        return str(labels.get(key) or "")

    @property
    def image_name(self) -> str | None:
        """Image reference from which the container was created, such as `postgres:16`."""
        return str(mapping(self.details.get("Config")).get("Image") or "") or None

    @property
    def image(self) -> str:
        """Name and short id of the container's image. The id is included because a tag can move to another image."""
        name = mapping(self.details.get("Config")).get("Image")
        return f"{name} ({str(self.details.get('Image')).removeprefix('sha256:')[:12]})"

    @property
    def storage_ids(self) -> tuple[str, ...]:
        """Ids that name the folders of the container's log, writable layer and anonymous volumes."""
        places = [self.id, mapping(mapping(self.details.get("GraphDriver")).get("Data")).get("UpperDir")]
        mounts = self.details.get("Mounts")
        if isinstance(mounts, list):
            places += [mapping(mount).get("Name") for mount in mounts]
        return tuple(STORAGE_ID.findall(" ".join(map(str, places))))

    @property
    def paused(self) -> bool:
        return self.state.get("Status") == "paused"

    @property
    def restarts(self) -> int | None:
        """Number of automatic restarts since the container was last started manually."""
        count = self.details.get("RestartCount")
        return count if isinstance(count, int) else None

    @property
    def policy(self) -> str:
        """Restart policy: `no`, `always`, `unless-stopped` or `on-failure`."""
        policy = mapping(mapping(self.details.get("HostConfig")).get("RestartPolicy"))
        return str(policy.get("Name") or "no")

    @property
    def unit(self) -> str | None:
        """systemd unit that runs the container, from Podman's label; None without that label."""
        return self.label("PODMAN_SYSTEMD_UNIT") or None

    @property
    def published_ports(self) -> tuple[int, ...]:
        """Host ports that are forwarded to the container."""
        return tuple(sorted({port for _, _, port in self._port_bindings()}))

    @property
    def published_addresses(self) -> dict[str, str]:
        """Maps container ports, such as `80/tcp`, to an address at which the host reaches them."""
        loopbacks = {"": "127.0.0.1", "0.0.0.0": "127.0.0.1", "::": "::1"}
        addresses: dict[str, str] = {}
        for container_port, address, port in islice(self._port_bindings(), PUBLISHED_MAX):
            if port != 0:  # with 0, the engine picks a new port at each start
                addresses.setdefault(container_port, addr_text((loopbacks.get(address, address), port)))
        return addresses

    def _port_bindings(self) -> Iterator[tuple[str, str, int]]:
        """Yields the container port, host address and host port of each forwarding."""
        host_config = mapping(self.details.get("HostConfig"))
        for container_port, bindings in mapping(host_config.get("PortBindings")).items():
            if not isinstance(bindings, list):
                continue
            for binding in map(mapping, bindings):
                port = str(binding.get("HostPort"))
                if port.isdecimal():
                    yield container_port, str(binding.get("HostIp") or ""), int(port)

    @property
    def joined_namespaces(self) -> dict[str, str]:
        """Maps each namespace that this container has joined (`network`, `PID namespace`) to its owner's name or id."""
        config = mapping(self.details.get("HostConfig"))
        modes = {"network": str(config.get("NetworkMode")), "PID namespace": str(config.get("PidMode"))}
        return {
            kind: mode.removeprefix("container:")
            for kind, mode in modes.items()
            if mode.startswith("container:")
        }

    def joins(self, owner: Container) -> bool:
        """Returns True if this container uses the network or PID namespace of `owner`."""
        return not {owner.name, owner.id, owner.id[:12]}.isdisjoint(self.joined_namespaces.values())

    def dependents(self, others: Sequence[Container]) -> list[Container]:
        """Returns the running containers that use this container's network or PID namespace."""
        dependents = [other for other in others if other.pid and other.joins(self)]
        return sorted(dependents, key=lambda other: other.name)

    def starts_at_boot(self, rules: BootRules) -> bool | None:
        """Returns True if the container starts when the host boots; None if that is unknown."""
        if self.unit in rules.units:
            return True
        if self.policy not in ("always", "unless-stopped"):
            return False
        if self.policy == "unless-stopped" and container_state(self.state)[0] in ("stopped", "failed"):
            return False
        return None if rules.policies is None else self.policy in rules.policies


async def inspect_all(engine: DockerApi, *, complete: bool = False) -> list[Container]:
    """Inspects all containers of an engine. Without `complete`, `details` has only what monitoring reads."""
    ids = [
        str(container["Id"])
        for container in await engine.get("/containers/json", all="1") or ()
        if isinstance(container, dict) and container.get("Id")
    ]
    slots = asyncio.Semaphore(CONCURRENT_REQUESTS)

    async def inspect(container_id: str) -> Container | None:
        async with slots:
            container = await inspect_container(engine, container_id)
        if container is None or complete:
            return container
        return container._replace(details=_monitored_details(container.details))

    containers = await asyncio.gather(*map(inspect, ids))
    return [container for container in containers if container is not None]


def _monitored_details(details: Mapping[str, object]) -> dict[str, object]:
    kept = {key: details.get(key) for key in MONITORED_KEYS}
    for section, keys in MONITORED_SETTINGS.items():
        settings = mapping(details.get(section))
        kept[section] = {key: settings.get(key) for key in keys}
    return kept


async def inspect_container(engine: DockerApi, name: str) -> Container | None:
    """Inspects a container by name or id; None if the engine has no such container."""
    try:
        details = await engine.get(f"/containers/{quote(name, safe='')}/json")
    except Refused as error:
        if error.code == "unknown":
            return None
        raise
    if not isinstance(details, dict) or not details.get("Id"):
        return None
    container_id = str(details["Id"])
    container_name = str(details.get("Name") or container_id).lstrip("/")
    return Container(engine, container_id, container_name, details)


def age_ms(text: object) -> int | None:
    """Returns the milliseconds since a timestamp of a container engine; None if the timestamp is unset or invalid."""
    at_ms = parse_time_ms(text)
    return None if at_ms is None else max(0, wall_ms() - at_ms)
