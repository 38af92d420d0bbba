"""Compares a Compose service's definition with its container. Does no I/O.

Recreating a container applies every difference, such as an unfinished edit or a variable from somebody's shell that is
now missing. Compose's own `config-hash` can't detect that: it also changes with Compose's version.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from posixpath import join, normpath

from agent.host.services.containers.compose import PREFIX
from agent.host.services.containers.container_inspection import STORAGE_ID
from agent.host.services.containers.container_state import mapping
from agent.images.update.engine_options import has_same_endpoint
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
    found += _changed_privileges(service, host_config)
    found += _changed_runtime(service, container, defaults)
    if _gets_another_name(service, container):
        found.append("container name")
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


def _changed_privileges(service: Inspection, host_config: Inspection) -> Iterator[str]:
    for key, field in (("privileged", "Privileged"), ("read_only", "ReadonlyRootfs")):
        if bool(service.get(key)) != bool(host_config.get(field)):
            yield key
    for key, field in (("cap_add", "CapAdd"), ("cap_drop", "CapDrop")):
        if _capabilities(service.get(key)) != _capabilities(host_config.get(field)):
            yield key
    if (service.get("pid") == "host") != (host_config.get("PidMode") == "host"):
        yield "pid"


def _capabilities(names: object) -> set[str]:
    return {str(name).upper().removeprefix("CAP_") for name in items(names)}


def _changed_runtime(service: Inspection, container: Inspection, defaults: Inspection) -> Iterator[str]:
    config = config_of(container)
    host_config = mapping(container.get("HostConfig"))
    restart = str(service.get("restart") or "no").partition(":")[0]
    actual_restart = mapping(host_config.get("RestartPolicy")).get("Name") or "no"
    # `restart_policy` overrides `restart`, and versions of Compose translate it differently.
    if restart != actual_restart and not mapping(service.get("deploy")).get("restart_policy"):
        yield "restart"
    folder = service.get("working_dir") or defaults.get("WorkingDir") or "/"
    if normpath(str(folder)) != normpath(str(config.get("WorkingDir") or "/")):
        yield "working_dir"
    if _defined_probe(service, defaults) != items(mapping(config.get("Healthcheck")).get("Test")):
        yield "healthcheck"
    tmpfs_paths = {normpath(str(entry).partition(":")[0]) for entry in items(service.get("tmpfs"))}
    if tmpfs_paths != set(map(normpath, mapping(host_config.get("Tmpfs")))):
        yield "tmpfs"


def _defined_probe(service: Inspection, defaults: Inspection) -> list[object]:
    """Returns the command of the health check that a new container would get."""
    check = mapping(service.get("healthcheck"))
    if check.get("disable"):
        return ["NONE"]
    return items(check.get("test") or mapping(defaults.get("Healthcheck")).get("Test"))


def _gets_another_name(service: Inspection, container: Inspection) -> bool:
    """Returns True if Compose would rename the container, as it does with `shop_app_1` from Compose 1.

    Other containers may use the name as a host name, and the health gate would wait for it.
    """
    name = str(container.get("Name")).removeprefix("/")
    if service.get("container_name"):
        return name != service["container_name"]
    labels = mapping(config_of(container).get("Labels"))
    parts = [labels.get(PREFIX + key) for key in ("project", "service", "container-number")]
    return all(parts) and name != "-".join(map(str, parts))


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
    attached = mapping(mapping(container.get("NetworkSettings")).get("Networks"))
    if not attached:  # a container that failed to start can have lost its networks
        return not is_joined
    networks = mapping(service.get("networks")) or {"default": None}
    defined = {_engine_name(project, "networks", key): mapping(each) for key, each in networks.items()}
    if defined.keys() != attached.keys():
        return False
    return all(has_same_endpoint(defined[name], mapping(attached[name])) for name in defined)
