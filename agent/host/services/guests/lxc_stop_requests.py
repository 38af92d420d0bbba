"""Detects that one of LXC's commands was asked to stop a container.

LXC records nothing about a stop, and `lxc-stop --kill` gives the same exit status as a crash. But each command opens the
configuration of the containers that it acts on, and inotify reports that right after the opening of the command itself.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Set

from agent.process.system.inotify import CLOSED_UNWRITTEN, OPENED, WATCH_REMOVED, FileWatcher
from discovery.errors import Unreachable

logger = logging.getLogger(__name__)

AUTOSTART = "lxc-autostart"
COMMANDS = ("lxc-stop", "lxc-destroy", AUTOSTART)
REQUEST_VALID_S = 300.0
"""Time within which a container must stop for a request to count as the cause."""


class StopRequests:
    """Tracks the recent stop requests by the container's folder. All methods may block."""

    def __init__(self, root: str) -> None:
        self._programs = [
            f"{root}/{folder}/{name}" for folder in ("usr/bin", "usr/local/bin") for name in COMMANDS
        ]
        self._watcher = FileWatcher(OPENED | CLOSED_UNWRITTEN)
        self._watched: set[str] = set()
        self._is_stop_running = False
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
        self._watched = set(folders)

    def poll(self, running: Set[str]) -> None:
        """Collects the requests since the previous poll, at which the containers in `running` were running."""
        now_s = time.monotonic()
        commands = self._starting
        self._starting = []
        for name, mask in self._watcher.events():
            if mask & WATCH_REMOVED:
                self._watched.discard(name)
            elif name in COMMANDS and mask & OPENED:
                commands.append(name)
                self._starting.append(name)
            elif name in commands:
                commands.remove(name)
                self._starting = []
            elif commands and name not in COMMANDS and mask & OPENED:
                self._starting = []
                if name in running or commands[-1] != AUTOSTART:
                    logger.debug("%s was run for %s", commands[-1], name)
                    self._requests[name] = commands[-1], now_s
        self._is_stop_running = "lxc-stop" in commands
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

    def record_start(self, folder: str) -> None:
        """Drops the requests that a container's start has outdated. `lxc-autostart` has then been starting containers."""
        if not self._is_stop_running:  # otherwise the request came after the start
            self._requests.pop(folder, None)
        self._requests = {
            other: (command, at_s)
            for other, (command, at_s) in self._requests.items()
            if command != AUTOSTART
        }

    def take(self, folder: str) -> bool:
        """Removes the stop request for a container. Returns True if there was one."""
        return self._requests.pop(folder, None) is not None
