"""Parses the files of Proxmox's cluster file system, /etc/pve. Does no I/O.

The parsers of JSON files raise `msgspec.DecodeError`. The other parsers skip the lines that they don't understand.
"""

import re
from collections.abc import Container

import msgspec

_TRUE_VALUES = ("1", "on", "yes", "true")
_START_DELAY = re.compile(r"\bup=(\d{1,6})\b")
_HA_RESOURCE = re.compile(r"(?:vm|ct):\s*(\d+)")
_KEY_OF_VERSION_8 = "pve2.3-vm"
_KEY_PREFIX_SINCE_VERSION_9 = "pve-vm-"


class _Cluster(msgspec.Struct, frozen=True):
    quorate: bool = True


class Members(msgspec.Struct, frozen=True):
    """Contents of `.members`. A single node has no `cluster` entry."""

    nodename: str
    cluster: _Cluster = _Cluster()


class Placement(msgspec.Struct, frozen=True):
    """Entry of `.vmlist`, which lists the guests of the whole cluster."""

    node: str
    type: str
    """`qemu` or `lxc`."""
    version: int = 0
    """Counter that changes with each write to the guest's configuration."""


class _GuestList(msgspec.Struct):
    ids: dict[str, Placement] = {}


class GuestConfig(msgspec.Struct, frozen=True):
    """Current settings of a guest, without snapshots and pending changes."""

    name: str = ""
    onboot: bool = False
    is_template: bool = False
    lock: str = ""
    start_delay_s: int = 0


class Sample(msgspec.Struct, frozen=True):
    """A guest's line in `.rrd`, which `pvestatd` writes every ten seconds."""

    at_s: float
    status: str
    """`stopped`, or a run state of QEMU, such as `running`, `paused` or `io-error`."""
    uptime_s: float | None
    used_cores: float | None
    mem_bytes: int | None


class _HaService(msgspec.Struct):
    state: str = ""


class _HaStatus(msgspec.Struct):
    service_status: dict[str, _HaService] | None = None


def parse_members(text: str) -> Members:
    # Proxmox writes booleans as 0 and 1.
    return msgspec.json.decode(text, type=Members, strict=False)


def parse_guest_list(text: str) -> dict[str, Placement]:
    """Parses `.vmlist` to the placement of each guest, by id."""
    listed = msgspec.json.decode(text, type=_GuestList, strict=False).ids
    return {id_: each for id_, each in listed.items() if id_.isdecimal() and each.type in ("qemu", "lxc")}


def parse_guest_config(text: str) -> GuestConfig:
    settings = _current_settings(text)
    delay = _START_DELAY.search(settings.get("startup", ""))
    return GuestConfig(
        name=settings.get("name") or settings.get("hostname", ""),
        onboot=settings.get("onboot", "").lower() in _TRUE_VALUES,
        is_template=settings.get("template", "").lower() in _TRUE_VALUES,
        lock=settings.get("lock", ""),
        start_delay_s=int(delay[1]) if delay else 0,
    )


def parse_boot_delay_s(text: str) -> int:
    """Returns the pause before the first guest starts at boot, from a node's `config`."""
    return round(_number(_current_settings(text).get("startall-onboot-delay", "")) or 0)


def _current_settings(text: str) -> dict[str, str]:
    """Returns the `key: value` lines before the first section. Sections hold snapshots and pending changes."""
    settings = {}
    for line in text.split("\n"):
        if line.startswith("["):
            break
        key, _, value = line.partition(":")
        settings[key] = value.strip()
    return settings


def parse_samples(text: str, guest_ids: Container[str]) -> dict[str, Sample]:
    """Parses the lines of these guests in `.rrd`. After an upgrade to version 9, a guest briefly has two lines."""
    samples: dict[str, Sample] = {}
    for line in text.split("\n"):
        path, _, values = line.partition(":")
        key, _, guest_id = path.partition("/")
        if guest_id not in guest_ids:
            continue
        is_fallback = key == _KEY_OF_VERSION_8 and guest_id not in samples
        if is_fallback or key.startswith(_KEY_PREFIX_SINCE_VERSION_9):
            sample = _parse_sample(values)
            if sample is not None:
                samples[guest_id] = sample
    return samples


def _parse_sample(values: str) -> Sample | None:
    try:
        uptime, _name, status, _template, at, cores, cpu, _max_mem, mem, _rest = values.split(":", 9)
    except ValueError:
        return None
    at_s = _number(at)
    if at_s is None:
        return None
    share_of_own_cores = _number(cpu)
    used_cores = None if share_of_own_cores is None else share_of_own_cores * (_number(cores) or 1)
    mem_bytes = _number(mem)
    return Sample(at_s, status, _number(uptime), used_cores, None if mem_bytes is None else int(mem_bytes))


def _number(text: str) -> float | None:
    """Parses a plausible, non-negative number. Returns None otherwise, as for Proxmox's `U` (unknown)."""
    try:
        number = float(text)
    except ValueError:
        return None
    return number if 0 <= number < 1e15 else None


def parse_ha_resources(text: str) -> dict[str, bool]:
    """Parses `ha/resources.cfg`. Maps the id of each guest that HA manages to True if the guest should run."""
    states: dict[str, str] = {}
    guest_id = None
    for line in text.split("\n"):
        header = _HA_RESOURCE.match(line)
        words = line.split()
        if header:
            guest_id = header[1]
            states[guest_id] = "started"
        elif guest_id is not None and len(words) == 2 and words[0] == "state":
            states[guest_id] = words[1]
    return {id_: state in ("started", "enabled") for id_, state in states.items() if state != "ignored"}


def parse_ha_states(text: str) -> dict[str, str]:
    """Parses `ha/manager_status` to the state of each guest, such as `started`, `migrate` or `error`, by id."""
    services = msgspec.json.decode(text.strip() or "{}", type=_HaStatus).service_status or {}
    return {name.rpartition(":")[2]: service.state for name, service in services.items()}
