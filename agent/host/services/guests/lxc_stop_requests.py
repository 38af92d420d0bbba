"""Detects that one of LXC's commands was asked to stop a container, or has failed to start one.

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

from agent.host.services.guests.guest import REQUEST_VALID_S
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
START = "lxc-start"
COMMANDS = ("lxc-stop", "lxc-destroy", AUTOSTART, START)
START_TIMEOUT_S = 5.0
"""Time within which `lxc-start` opens the command socket, which makes its container count as running."""
PAYLOAD_PREFIX = "lxc.payload."
CGROUPS = "cgroups"
"""Name of the watch on the folders in which LXC creates its cgroups."""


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
        self._starts: dict[str, float] = {}
        """Monotonic time of each start whose container hasn't been seen running."""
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
                # `lxc-start` stays open as its container's monitor.
                command = commands.pop() if commands[-1] == START else commands[-1]
                self._record_command(command, name, now_s, was_running=name in running)
            if mask & CREATED and entry.startswith(PAYLOAD_PREFIX) and AUTOSTART in commands:
                # `lxc-autostart` stays open as the monitor of the container that it has started.
                commands.remove(AUTOSTART)

    def _record_command(self, command: str, folder: str, now_s: float, *, was_running: bool) -> None:
        logger.debug("%s was run for %s", command, folder)
        may_be_autostart = command == AUTOSTART and not was_running
        if command == START:
            self._requests.pop(folder, None)
            self._starts[folder] = now_s
        elif folder not in self._ended and not may_be_autostart:
            self._starts.pop(folder, None)
            self._requests[folder] = command, now_s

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

    def take_failed_starts(self, running: Set[str]) -> set[str]:
        """Returns the containers that were started since an earlier call, but haven't been seen running."""
        pending = {folder: at_s for folder, at_s in self._starts.items() if folder not in running}
        self._starts = {
            folder: at_s for folder, at_s in pending.items() if time.monotonic() - at_s < START_TIMEOUT_S
        }
        return pending.keys() - self._starts.keys()

    def take(self, folder: str) -> bool:
        """Removes the stop request for a container. Returns True if there was one."""
        return self._requests.pop(folder, None) is not None
