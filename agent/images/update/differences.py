"""Compares a Compose service's definition with its container. Does no I/O.

Recreating a container applies every difference, such as an unfinished edit or a variable from somebody's shell that is
now missing. Compose's own `config-hash` can't detect that: it also changes with Compose's version.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from posixpath import join, normpath

from agent.host.services.containers.container_inspection import STORAGE_ID
from agent.host.services.containers.container_state import mapping
from agent.images.update.engines import Inspection, config_of, items

_PROXY_VARIABLES = ("http_proxy", "https_proxy", "ftp_proxy", "all_proxy", "no_proxy")
"""Variables that Docker's client adds to containers from its own configuration."""
_ANONYMOUS = ""
"""The source of an anonymous volume."""


def find_differences(
    project: Inspection, service: Inspection, container: Inspection, image: Inspection
) -> list[str]:
    """Names the settings that differ, such as `variable TOKEN`, without their values.

    `project` is the output of `compose config`, and `service` one of its services. `image` is the container's image.
    """
    config = config_of(container)
    defaults = config_of(image)
    host_config = mapping(container.get("HostConfig"))
    found = [f"variable {name}" for name in _changed_variables(service, config, defaults)]
    found += [f"mount {path}" for path in _changed_mounts(project, service, container, image)]
    found += [f"label {name}" for name in _changed_labels(service, config, defaults)]
    found += _changed_process(service, config, defaults)
    if _defined_ports(service) != _bound_ports(host_config):
        found.append("ports")
    devices = {mapping(device).get("PathOnHost") for device in items(host_config.get("Devices"))}
    if _defined_devices(service) != devices:
        found.append("devices")
    if bool(service.get("privileged")) != bool(host_config.get("Privileged")):
        found.append("privileged")
    if not _has_same_networks(project, service, container):
        found.append("networks")
    return found


def variables_of(config: Inspection) -> dict[str, object]:
    """Returns the variables in the `Config` of a container or image. An entry without `=` is unset."""
    entries = (str(entry).partition("=") for entry in items(config.get("Env")))
    return {name: value for name, equals, value in entries if equals}


def volume_paths(image: Inspection) -> set[str]:
    """Returns the paths that an image declares with `VOLUME`."""
    return {normpath(path) for path in mapping(config_of(image).get("Volumes"))}


def is_anonymous_volume(mount: Inspection) -> bool:
    return mount.get("Type") == "volume" and STORAGE_ID.fullmatch(str(mount.get("Name"))) is not None


def _changed_keys(expected: Mapping[str, object], actual: Mapping[str, object]) -> list[str]:
    return sorted(key for key in {*expected, *actual} if expected.get(key) != actual.get(key))


def _changed_variables(service: Inspection, config: Inspection, defaults: Inspection) -> list[str]:
    expected = {**variables_of(defaults), **mapping(service.get("environment"))}
    changed = _changed_keys(expected, variables_of(config))
    return [name for name in changed if name in expected or name.lower() not in _PROXY_VARIABLES]


def _changed_labels(service: Inspection, config: Inspection, defaults: Inspection) -> list[str]:
    expected = {**mapping(defaults.get("Labels")), **mapping(service.get("labels"))}
    changed = _changed_keys(expected, mapping(config.get("Labels")))
    return [name for name in changed if not name.startswith("com.docker.")]


def _changed_process(service: Inspection, config: Inspection, defaults: Inspection) -> Iterator[str]:
    entrypoint = service.get("entrypoint")
    command = service.get("command")
    if not command and not entrypoint:  # an entrypoint discards the image's command
        command = defaults.get("Cmd")
    if entrypoint is None:
        entrypoint = defaults.get("Entrypoint")
    if items(command) != items(config.get("Cmd")):
        yield "command"
    # Docker stores the entrypoint `[""]` as none.
    if list(filter(None, items(entrypoint))) != list(filter(None, items(config.get("Entrypoint")))):
        yield "entrypoint"
    if (service.get("user") or defaults.get("User") or "") != (config.get("User") or ""):
        yield "user"


def _changed_mounts(
    project: Inspection, service: Inspection, container: Inspection, image: Inspection
) -> list[str]:
    defined = {
        normpath(str(mount.get("target"))): (_defined_source(project, mount), not mount.get("read_only"))
        for mount in map(mapping, items(service.get("volumes")))
        if mount.get("type") in ("bind", "volume")
    }
    actual = {
        normpath(str(mount.get("Destination"))): (_actual_source(mount), mount.get("RW", True))
        for mount in map(mapping, items(container.get("Mounts")))
        if mount.get("Type") in ("bind", "volume")
    }
    # These mounts don't appear under `volumes`.
    implicit = {path for path in volume_paths(image) if actual.get(path) == (_ANONYMOUS, True)}
    for key, folder in (("secrets", "/run/secrets"), ("configs", "/")):
        for entry in map(mapping, items(service.get(key))):
            implicit.add(join(folder, str(entry.get("target") or entry.get("source"))))
    if service.get("volumes_from"):
        implicit.update(actual)
    return [path for path in _changed_keys(defined, actual) if path in defined or path not in implicit]


def _defined_source(project: Inspection, mount: Inspection) -> str:
    source = str(mount.get("source") or "")
    if mount.get("type") == "bind":
        return normpath(source)
    return _engine_name(project, "volumes", source) if source else _ANONYMOUS


def _actual_source(mount: Inspection) -> str:
    if mount.get("Type") == "bind":
        return normpath(str(mount.get("Source")))
    return _ANONYMOUS if is_anonymous_volume(mount) else str(mount.get("Name"))


def _engine_name(project: Inspection, section: str, key: str) -> str:
    """Returns the name that a volume or network of the project has in the engine."""
    declared = mapping(mapping(project.get(section)).get(key))
    return str(declared.get("name") or f"{project.get('name')}_{key}")


def _defined_ports(service: Inspection) -> set[tuple[str, str]]:
    return {
        (
            f"{port.get('target')}/{port.get('protocol') or 'tcp'}",
            _address(port.get("host_ip"), port.get("published")),
        )
        for port in map(mapping, items(service.get("ports")))
    }


def _bound_ports(host_config: Inspection) -> set[tuple[str, str]]:
    return {
        (port, _address(binding.get("HostIp"), binding.get("HostPort")))
        for port, bindings in mapping(host_config.get("PortBindings")).items()
        for binding in map(mapping, items(bindings))
    }


def _address(host: object, port: object) -> str:
    return f"{host or '0.0.0.0'}:{port or 0}"


def _defined_devices(service: Inspection) -> set[object]:
    """Returns the host paths of a service's devices. Older versions of Compose print a device as `SOURCE:TARGET`."""
    sources = (str(mapping(device).get("source") or device) for device in items(service.get("devices")))
    return {source.partition(":")[0] for source in sources if source.startswith("/")}


def _has_same_networks(project: Inspection, service: Inspection, container: Inspection) -> bool:
    mode = str(service.get("network_mode") or "")
    actual_mode = str(mapping(container.get("HostConfig")).get("NetworkMode"))
    is_joined = actual_mode.startswith("container:")
    if mode.startswith(("service:", "container:")):
        return is_joined
    if mode:
        return mode == actual_mode
    defined = {
        _engine_name(project, "networks", key) for key in mapping(service.get("networks")) or ["default"]
    }
    attached = set(mapping(mapping(container.get("NetworkSettings")).get("Networks")))
    # A container that failed to start can have lost its networks.
    return attached == defined or not (attached or is_joined)
