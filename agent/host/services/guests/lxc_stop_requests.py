"""Detects that one of LXC's commands was asked to stop a container.

LXC records nothing about a stop, and `lxc-stop --kill` gives the same exit status as a crash. But each command opens the
configuration of the containers that it acts on, and inotify reports that right after the opening of the command itself.
The creation and removal of each container's cgroup are in the same queue, and show which run a request belongs to.
"""

from __future__ import annotations

import logging
import os
import re
import time
from collections.abc import Set

from agent.process.system.inotify import (
    CLOSED_UNWRITTEN,
    CREATED,
    DELETED,
    OPENED,
    WATCH_REMOVED,
    FileWatcher,
)
from discovery.errors import Unreachable

logger = logging.getLogger(__name__)

AUTOSTART = "lxc-autostart"
COMMANDS = ("lxc-stop", "lxc-destroy", AUTOSTART)
PAYLOAD_PREFIX = "lxc.payload."
CGROUPS = "cgroups"
"""Name of the watch on the folders in which LXC creates its cgroups."""
REQUEST_VALID_S = 300.0
"""Time within which a container must stop for a request to count as the cause."""


class StopRequests:
    """Tracks the recent stop requests by the container's folder. All methods may block."""

    def __init__(self, root: str) -> None:
        self._programs = [
            f"{root}/{folder}/{name}" for folder in ("usr/bin", "usr/local/bin") for name in COMMANDS
        ]
        self._cgroup_folders = [f"{root}/sys/fs/cgroup", f"{root}/sys/fs/cgroup/freezer"]  # v2 and v1
        self._watcher = FileWatcher(OPENED | CLOSED_UNWRITTEN)
        self._watched: set[str] = set()
        self._ended: set[str] = set()
        """Containers whose cgroup was removed. `lxc@.service` runs `lxc-stop` even after a crash."""
        self._starting: list[str] = []
        """Commands that had started at the previous poll, but hadn't opened a configuration yet."""
        self._requests: dict[str, tuple[str, float]] = {}
        """The command and the monotonic time of each request."""

    def watch(self, folders: Set[str]) -> None:
        """Watches the folders of all containers. Raises Unreachable if that fails."""
        if not self._watcher.watch(folders - self._watched):
            raise Unreachable(
                "lxc: can't watch for stop requests; raise fs.inotify.max_user_instances and max_user_watches"
            )
        if not self._watched:
            self._watcher.watch(self._cgroup_folders, CGROUPS, CREATED | DELETED)
        self._watched = set(folders)
        self._ended &= self._watched

    def poll(self, running: Set[str]) -> None:
        """Collects the requests since the previous poll, at which the containers in `running` were running."""
        now_s = time.monotonic()
        self._read_events(running, now_s)
        self._requests = {
            folder: (command, at_s)
            for folder, (command, at_s) in self._requests.items()
            if now_s - at_s < REQUEST_VALID_S
        }

        # An upgrade replaces the programs, so their watches are renewed at each poll.
        for program in self._programs:
            # A link to a multi-call program would make `lxc-ls` look like a stop request.
            if not os.path.islink(program):  # noqa: PTH114
                self._watcher.watch([program], program.rpartition("/")[2])

    def _read_events(self, running: Set[str], now_s: float) -> None:
        commands = self._starting
        self._starting = []
        for name, mask, entry in self._watcher.events():
            if mask & WATCH_REMOVED:
                self._watched.discard(name)
            elif name == CGROUPS:
                self._record_cgroup(entry, is_created=bool(mask & CREATED))
            elif name in COMMANDS and mask & OPENED:
                commands.append(name)
                self._starting.append(name)
            elif name in commands:  # the command has exited
                commands.remove(name)
                self._starting = []
            elif commands and entry == "config" and mask & OPENED:
                self._starting = []
                may_be_start = commands[-1] == AUTOSTART and name not in running
                if name not in self._ended and not may_be_start:
                    logger.debug("%s was run for %s", commands[-1], name)
                    self._requests[name] = commands[-1], now_s
            if mask & CREATED and entry.startswith(PAYLOAD_PREFIX) and AUTOSTART in commands:
                commands.remove(
                    AUTOSTART
                )  # it stays open as the monitor of the container that it has started

    def _record_cgroup(self, cgroup: str, *, is_created: bool) -> None:
        """Records the start or end of a container. Ignores other cgroups."""
        folders = {PAYLOAD_PREFIX + folder.rpartition("/")[2]: folder for folder in self._watched}
        # LXC appends a number if the cgroup of an earlier run is left over.
        folder = folders.get(cgroup) or folders.get(re.sub(r"-\d+$", "", cgroup))
        if folder is None:
            return
        if not is_created:
            self._ended.add(folder)
            return
        self._ended.discard(folder)
        # The start outdates the container's request, and shows that `lxc-autostart` wasn't stopping containers.
        self._requests = {
            other: (command, at_s)
            for other, (command, at_s) in self._requests.items()
            if other != folder and command != AUTOSTART
        }

    def take(self, folder: str) -> bool:
        """Removes the stop request for a container. Returns True if there was one."""
        return self._requests.pop(folder, None) is not None
