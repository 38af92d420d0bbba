"""Reads /etc/pve. Every call blocks, and hangs while `pmxcfs` does.

The folder is a FUSE mount: it has no inotify, each `stat` costs a round trip, and a `stat` of a dot file regenerates
that file. Changes are therefore detected by content, and by the version numbers in `.vmlist`.
"""

import logging
import os
from collections.abc import Callable, Container, Mapping
from itertools import islice
from pathlib import Path

import msgspec

from agent.host.services.guests.proxmox.cluster_formats import (
    GuestConfig,
    Members,
    Placement,
    Sample,
    parse_boot_delay_s,
    parse_guest_config,
    parse_guest_list,
    parse_ha_resources,
    parse_ha_states,
    parse_members,
    parse_samples,
)
from discovery.errors import Refused, Unreachable

logger = logging.getLogger(__name__)

READ_BYTES = 1 << 20
"""Size of one read(2). It exceeds the files' sizes, so that a file isn't put together from two versions."""
CONFIGS_PER_POLL = 3
"""Number of configurations that each poll rereads in turn, because version numbers repeat after `pmxcfs` restarts."""
CLUSTER_HINT = "`systemctl status pve-cluster` shows why"


def _read(path: str) -> str | None:
    """Returns the text of a file without calling `stat`; None if the file doesn't exist."""
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    except FileNotFoundError:
        return None
    try:
        chunks = [os.read(descriptor, READ_BYTES)]
        while len(chunks[-1]) == READ_BYTES:
            chunks.append(os.read(descriptor, READ_BYTES))
    finally:
        os.close(descriptor)
    return b"".join(chunks).decode("utf-8-sig", "backslashreplace")


class _CachedFile[T]:
    """File that is parsed again only after its content has changed."""

    def __init__(self, path: str, parse: Callable[[str], T]) -> None:
        self._path = path
        self._parse = parse
        self._text: str | None = None
        self._value: T | None = None

    def read(self) -> T | None:
        """Returns the parsed file, or None if it doesn't exist. Raises Unreachable if the file is invalid."""
        text = _read(self._path)
        if text != self._text:
            try:
                self._value = None if text is None else self._parse(text)
            except msgspec.DecodeError as error:
                raise Unreachable(f"proxmox: {self._path} is invalid; {CLUSTER_HINT}") from error
            self._text = text
        return self._value


class ClusterState(msgspec.Struct, frozen=True, kw_only=True):
    """State of the cluster at one poll, as this node sees it. All mappings are keyed by guest id."""

    node: str
    has_quorum: bool
    placements: Mapping[str, Placement]
    ha_wants_running: Mapping[str, bool]
    ha_states: Mapping[str, str]
    boot_delay_s: int


class ClusterFiles:
    """Cached access to the files of /etc/pve."""

    def __init__(self, root: Path) -> None:
        self._folder = str(root / "etc/pve")
        self._members = _CachedFile(f"{self._folder}/.members", parse_members)
        self._guest_list = _CachedFile(f"{self._folder}/.vmlist", parse_guest_list)
        self._ha_resources = _CachedFile(f"{self._folder}/ha/resources.cfg", parse_ha_resources)
        self._ha_states = _CachedFile(f"{self._folder}/ha/manager_status", parse_ha_states)
        self._configs: dict[str, tuple[Placement, GuestConfig]] = {}
        """Configurations by guest id, least recently read first."""

    def read_state(self) -> ClusterState:
        """Reads the cluster's state. Raises Refused if /etc/pve isn't mounted, or Unreachable if a file is invalid."""
        placements = self._guest_list.read()
        if placements is None:
            raise Refused("no_answer", f"proxmox: /etc/pve is not mounted; {CLUSTER_HINT}")
        members = self._members.read() or Members(os.uname().nodename.partition(".")[0])
        ha_wants_running = self._ha_resources.read() or {}
        ha_states = self._ha_states.read() if ha_wants_running else None
        for guest_id in list(islice(self._configs, CONFIGS_PER_POLL)):
            del self._configs[guest_id]
        return ClusterState(
            node=members.nodename,
            has_quorum=members.cluster.quorate,
            placements=placements,
            ha_wants_running=ha_wants_running,
            ha_states=ha_states or {},
            boot_delay_s=parse_boot_delay_s(_read(f"{self._folder}/nodes/{members.nodename}/config") or ""),
        )

    def read_samples(self, guest_ids: Container[str]) -> dict[str, Sample] | None:
        """Returns the latest sample of each of these guests; None if the node has no `.rrd`."""
        text = _read(f"{self._folder}/.rrd")
        return None if text is None else parse_samples(text, guest_ids)

    def read_config(self, guest_id: str, placement: Placement, *, force: bool) -> GuestConfig | None:
        """Returns a guest's configuration; None if it has just been moved or deleted. `force` bypasses the cache."""
        cached = self._configs.get(guest_id)
        if cached is not None and cached[0] == placement and not force:
            return cached[1]
        self._configs.pop(guest_id, None)
        subfolder = "qemu-server" if placement.type == "qemu" else "lxc"
        text = _read(f"{self._folder}/nodes/{placement.node}/{subfolder}/{guest_id}.conf")
        if text is None:
            logger.debug("guest %s is listed, but has no configuration", guest_id)
            return None
        config = parse_guest_config(text)
        self._configs[guest_id] = placement, config
        return config
