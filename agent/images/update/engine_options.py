"""Compares the options that Compose passes on to the engine, such as DNS servers and limits. Does no I/O.

The engine fills some unset options from its own configuration. Those are compared only if the files set them.
"""

from __future__ import annotations

import ipaddress
import math
import re
from collections.abc import Iterator

from agent.host.services.containers.container_state import mapping
from agent.images.update.engines import Inspection, config_of, items

_PLAIN_FIELDS = {
    "init": "Init",
    "tty": "Tty",
    "stdin_open": "OpenStdin",
    "uts": "UTSMode",
    "userns_mode": "UsernsMode",
    "cgroup_parent": "CgroupParent",
    "oom_score_adj": "OomScoreAdj",
}
_LIST_FIELDS = {
    "dns": "Dns",
    "dns_search": "DnsSearch",
    "dns_opt": "DnsOptions",
    "group_add": "GroupAdd",
    "device_cgroup_rules": "DeviceCgroupRules",
}
_FIELDS_WITH_DEFAULT = {"shm_size": "ShmSize", "runtime": "Runtime", "cgroup": "CgroupnsMode"}
_LIMITS = {
    "mem_limit": ("Memory", "MemoryLimit"),
    "mem_reservation": ("MemoryReservation", "MemoryLimit"),
    "memswap_limit": ("MemorySwap", "SwapLimit"),
    "cpus": ("NanoCpus", "CpuCfsQuota"),
    "cpu_quota": ("CpuQuota", "CpuCfsQuota"),
    "cpu_period": ("CpuPeriod", "CpuCfsPeriod"),
    "cpu_shares": ("CpuShares", "CPUShares"),
    "pids_limit": ("PidsLimit", "PidsLimit"),
}
"""Each limit's field in `HostConfig`, and the field of the engine's `/info` that says whether the kernel supports it."""
_PROBE_TIMES = {"interval": "Interval", "timeout": "Timeout", "start_period": "StartPeriod"}
_UNIT_NS = {"h": 3600e9, "m": 60e9, "s": 1e9, "ms": 1e6, "µs": 1e3, "ns": 1}
_GENERATED_HOSTNAME = re.compile(r"[0-9a-f]{12}")
_INTERFACE_SYSCTL = re.compile(r"net\.\w+\.\w+\.eth")
"""Docker 27 moves these from the container to its network endpoint."""


def changed_options(
    service: Inspection, container: Inspection, image: Inspection, engine: Inspection
) -> list[str]:
    """Returns the Compose keys whose values the container doesn't have. `engine` is the engine's `/info`."""
    actual = {**config_of(container), **mapping(container.get("HostConfig"))}
    return [
        *_changed_names(service, actual),
        *_changed_plain_options(service, actual),
        *_changed_isolation(service, actual),
        *_changed_options_with_default(service, actual),
        *_changed_limits(service, actual, engine),
        *_changed_supervision(service, actual, config_of(image)),
    ]


def has_same_endpoint(defined: Inspection, actual: Inspection) -> bool:
    """Compares the fixed addresses and the aliases in one network. Compose and the engine add aliases of their own."""
    fixed = mapping(actual.get("IPAMConfig"))
    addresses = _entries([defined.get("ipv4_address"), defined.get("ipv6_address")])
    has_same_addresses = addresses == _entries([fixed.get("IPv4Address"), fixed.get("IPv6Address")])
    return has_same_addresses and _entries(defined.get("aliases")) <= _entries(actual.get("Aliases"))


def _changed_names(service: Inspection, actual: Inspection) -> Iterator[str]:
    if _host_entries(service.get("extra_hosts")) != _host_entries(actual.get("ExtraHosts")):
        yield "extra_hosts"
    network = str(actual.get("NetworkMode"))
    if network.startswith("container:"):
        return  # the container has the names of the network's owner
    for key, field in (("hostname", "Hostname"), ("domainname", "Domainname")):
        name = str(actual.get(field) or "")
        is_default = not name or network == "host" or _GENERATED_HOSTNAME.fullmatch(name)
        if name != service.get(key) and (service.get(key) or not is_default):
            yield key


def _changed_plain_options(service: Inspection, actual: Inspection) -> Iterator[str]:
    for key, field in _PLAIN_FIELDS.items():
        if (service.get(key) or None) != (actual.get(field) or None):
            yield key
    for key, field in _LIST_FIELDS.items():
        if _entries(service.get(key)) != _entries(actual.get(field)):
            yield key


def _changed_isolation(service: Inspection, actual: Inspection) -> Iterator[str]:
    defined = _security_options(service.get("security_opt"))
    applied = _security_options(actual.get("SecurityOpt"))
    # The engine adds SELinux labels to a container that is privileged or shares a namespace.
    if defined - applied or any(name != "label" for name, _ in applied - defined):
        yield "security_opt"
    sysctls = _pairs(service.get("sysctls")) ^ _pairs(actual.get("Sysctls"))
    if any(not _INTERFACE_SYSCTL.match(name) for name, _ in sysctls):
        yield "sysctls"
    if (service.get("ipc") == "host") != (actual.get("IpcMode") == "host"):
        yield "ipc"
    # Entries of `devices` can also become requests, with the driver `cdi`.
    requests = [*items(service.get("gpus")), *items(_resources(service, "reservations").get("devices"))]
    wants_gpu = any(mapping(each).get("driver") != "cdi" for each in requests)
    has_gpu = any(mapping(each).get("Driver") != "cdi" for each in items(actual.get("DeviceRequests")))
    if wants_gpu != has_gpu:
        yield "gpus"


def _changed_options_with_default(service: Inspection, actual: Inspection) -> Iterator[str]:
    for key, field in _FIELDS_WITH_DEFAULT.items():
        if service.get(key) and str(service[key]) != str(actual.get(field)):
            yield key
    log = mapping(service.get("logging"))
    actual_log = mapping(actual.get("LogConfig"))
    has_other_driver = log.get("driver") and log["driver"] != actual_log.get("Type")
    if has_other_driver or _pairs(log.get("options")) - _pairs(actual_log.get("Config")):
        yield "logging"
    ulimits = {
        each.get("Name"): (each.get("Soft"), each.get("Hard"))
        for each in map(mapping, items(actual.get("Ulimits")))
    }
    if any(
        _soft_and_hard(limit) != ulimits.get(name) for name, limit in mapping(service.get("ulimits")).items()
    ):
        yield "ulimits"


def _changed_limits(service: Inspection, actual: Inspection, engine: Inspection) -> Iterator[str]:
    limits = _resources(service, "limits")
    overrides = {
        "mem_limit": limits.get("memory"),
        "mem_reservation": _resources(service, "reservations").get("memory"),
        "cpus": limits.get("cpus"),
        "pids_limit": limits.get("pids"),
    }
    for key, (field, support) in _LIMITS.items():
        defined = overrides.get(key) or service.get(key)
        is_discarded = engine.get(support) is False  # as a memory limit is on Raspberry Pi OS
        is_derived = key == "memswap_limit" and not defined
        if is_discarded or is_derived:
            continue
        scale = 1e9 if key == "cpus" else 1
        # Compose calculates `cpus` with single precision.
        if not math.isclose(_amount(defined) * scale, _amount(actual.get(field)), rel_tol=1e-6):
            yield key
    if engine.get("CPUSet") is not False and (service.get("cpuset") or "") != (
        actual.get("CpusetCpus") or ""
    ):
        yield "cpuset"


def _changed_supervision(service: Inspection, actual: Inspection, defaults: Inspection) -> Iterator[str]:
    signal = service.get("stop_signal") or defaults.get("StopSignal") or "SIGTERM"
    if signal != (actual.get("StopSignal") or "SIGTERM"):
        yield "stop_signal"
    if _duration_ns(service.get("stop_grace_period")) // 10**9 != _amount(actual.get("StopTimeout")):
        yield "stop_grace_period"
    check = mapping(service.get("healthcheck"))
    defined = {field: float(_duration_ns(check.get(key))) for key, field in _PROBE_TIMES.items()}
    defined["Retries"] = _amount(check.get("retries"))
    inherited = mapping(defaults.get("Healthcheck"))
    applied = mapping(actual.get("Healthcheck"))
    if any(
        _amount(value or inherited.get(field)) != _amount(applied.get(field))
        for field, value in defined.items()
    ):
        yield "healthcheck"


def _resources(service: Inspection, section: str) -> Inspection:
    resources = mapping(mapping(service.get("deploy")).get("resources"))
    return mapping(resources.get(section))


def _amount(value: object) -> float:
    """Reads a number, which Compose may print as a string. Returns 0 for an unset value, and for -1 (unlimited)."""
    try:
        return max(0.0, float(str(value)))
    except ValueError:
        return 0.0


def _duration_ns(value: object) -> int:
    """Reads a duration as Go prints it, such as `1m30.5s`. Returns 0 for an unset value."""
    parts = re.findall(r"(\d+(?:\.\d+)?)([mµn]s|[hms])", str(value))
    return sum(round(float(number) * _UNIT_NS[unit]) for number, unit in parts)


def _soft_and_hard(limit: object) -> tuple[object, object]:
    if isinstance(limit, dict):
        return limit.get("soft", 0), limit.get("hard", 0)
    return limit, limit


def _pairs(options: object) -> set[tuple[str, str]]:
    return {(name, str(value)) for name, value in mapping(options).items()}


def _entries(values: object) -> set[str]:
    return {_canonical(str(value)) for value in items(values) if value not in (None, "")}


def _canonical(text: str) -> str:
    """Returns the standard spelling of an IP address, and any other text unchanged."""
    try:
        return str(ipaddress.ip_address(text.strip("[]")))
    except ValueError:
        return text


def _name_and_value(entry: object) -> tuple[str, str]:
    """Splits `NAME=VALUE` or `NAME:VALUE`."""
    name, *value = re.split("[=:]", str(entry), maxsplit=1)
    return name, "".join(value)


def _host_entries(hosts: object) -> set[tuple[str, str]]:
    """Returns the (name, address) pairs of `extra_hosts`, which older versions of Compose print as a mapping."""
    pairs = _pairs(hosts) or set(map(_name_and_value, items(hosts)))
    return {(name, _canonical(address)) for name, address in pairs}


def _security_options(entries: object) -> set[tuple[str, str]]:
    options = set()
    for name, value in map(_name_and_value, items(entries)):
        if name == "seccomp" and value not in ("unconfined", "builtin"):
            options.add(
                (name, "profile")
            )  # the files have the profile's path, and the engine has its content
        elif name != "systempaths":  # Compose converts this option to other fields
            options.add((name, value or "true"))
    return options
