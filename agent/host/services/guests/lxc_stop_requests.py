"""Detects stop requests and failed starts of LXC containers.

LXC records nothing about a stop, and `lxc-stop --kill` gives the same exit status as a crash. But one inotify queue
shows, in order, when a command starts and exits, which configurations are opened, and when each container's cgroup is
created and removed. The events name no process, and programs such as `lxc-ls` open configurations too. Each `lxc-stop`
therefore explains only one stop: normally the last one before its exit, because the command waits for its container.

inotify merges equal events that follow each other, so it can show too few parallel commands. If every container whose
configuration was opened has ended, nothing points to another program, and the commands explain all those stops.
"""

import contextlib
import logging
import os
import re
import time
from collections import Counter
from collections.abc import Set

import msgspec

from agent.host.services.guests.guest import REQUEST_VALID_S
from agent.host.services.guests.guest_files import list_folder
from agent.host.services.process_table import read_text
from agent.system.files.inotify import (
    ACCESSED,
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
STOPS = ("lxc-stop", "lxc-destroy")
COMMANDS = (*STOPS, AUTOSTART, START)
PROGRAM_EVENTS = OPENED | ACCESSED | CLOSED_UNWRITTEN
"""The reads keep most starts of parallel commands from being merged."""
START_TIMEOUT_S = 5.0
"""Time within which `lxc-start` opens the command socket, which makes its container count as running."""
AMBIGUOUS_VALID_S = 30.0
"""Validity of a request whose command didn't wait for the stop, if another program has obscured its container."""
PAYLOAD_PREFIX = "lxc.payload."
CGROUPS = "cgroups"
"""Name of the watch on the folders in which LXC creates its cgroups."""


class _Request(msgspec.Struct, frozen=True):
    """A request to stop one of the containers in `folders`. It expires at the monotonic time `until_s`."""

    folders: Set[str]
    until_s: float


class _StopCommands(msgspec.Struct):
    """Runs of `lxc-stop` and `lxc-destroy` that overlap in time."""

    started: int = 0
    running: int = 0
    opened: set[str] = set()
    """Containers whose configuration any program has opened since the first of them started."""
    candidates: set[str] = set()
    """Those of `opened` that hadn't ended before, and that no command accounts for yet."""
    ended: list[str] = []
    """Candidates that have ended since the last exit of a command, in order."""
    ended_before_exit: list[str] = []

    @property
    def is_ambiguous(self) -> bool:
        return len(self.opened) > self.started

    def add_command(self) -> None:
        """Counts a stop command that has just started, and discards the container exits that no earlier command explains.

        The new command can't have caused those exits. It may be the `lxc-stop` that `lxc@.service` runs after a crash.
        """
        # inotify merges simultaneous exits, so each end before an exit may belong to a command that counts as running.
        waiting_commands = max(0, self.running - len(self.ended_before_exit))
        while len(self.ended) > waiting_commands:
            self.candidates.discard(self.ended.pop(0))
        self.started += 1
        self.running += 1


class StopRequests:
    """Tracks recent requests to stop LXC containers, by the container's folder. The methods may do blocking I/O."""

    def __init__(self, root: str) -> None:
        self._root = root
        self._programs = [
            f"{root}/{folder}/{name}" for folder in ("usr/bin", "usr/local/bin") for name in COMMANDS
        ]
        self._cgroup_folders = [f"{root}/sys/fs/cgroup", f"{root}/sys/fs/cgroup/freezer"]  # v2 and v1
        self._watcher = FileWatcher(OPENED)
        self._watched: set[str] = set()
        self._ended: set[str] = set()
        """Containers whose cgroup was removed. `lxc@.service` runs `lxc-stop` even after a crash."""
        self._stops = _StopCommands()
        self._requests: list[_Request] = []
        self._bulk_candidates: set[str] = set()
        """Containers that `lxc-autostart` may be stopping. It opens all configurations, whatever it does."""
        self._is_bulk_running = False
        self._start_candidates: set[str] | None = None
        """Containers whose configuration was opened since `lxc-start` began; None if no start is being followed."""
        self._starts: dict[str, float] = {}
        """Monotonic time of each start whose container hasn't been seen running."""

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
        """Collects the stop requests since the previous poll. `running` has the containers that were running then."""
        self._requests = [request for request in self._requests if time.monotonic() < request.until_s]
        if not self._is_bulk_running:
            self._bulk_candidates = set()
        self._read_events(running)
        if self._stops.running or self._bulk_candidates:
            self._check_processes(running)
        if self._start_candidates:
            self._attribute_start()

        # An upgrade replaces the programs, so their watches are renewed at each poll.
        for program in self._programs:
            # A link to a multi-call program would make `lxc-ls` look like a stop request.
            if not os.path.islink(program):  # noqa: PTH114
                self._watcher.watch([program], program.rpartition("/")[2], PROGRAM_EVENTS)

    def _check_processes(self, running: Set[str]) -> None:
        """Checks which LXC commands are still running, because inotify reports simultaneous exits as one event."""
        processes = _count_programs(self._root)
        self._is_bulk_running = AUTOSTART in processes
        if self._read_events(running):
            return  # the counts are outdated
        for _ in range(self._stops.running - sum(processes[name] for name in STOPS)):
            self._attribute_stop()

    def _read_events(self, running: Set[str]) -> bool:
        """Processes the queued events. Returns True if a stop command has started or exited."""
        has_stop_event = False
        for name, mask, entry in self._watcher.events():
            has_stop_event |= name in STOPS
            if mask & WATCH_REMOVED:
                self._watched.discard(name)
            elif name == CGROUPS:
                self._record_cgroup(entry, is_created=bool(mask & CREATED))
            elif name in COMMANDS and mask & OPENED:
                self._record_command(name, running)
            elif name in COMMANDS and mask & CLOSED_UNWRITTEN:
                self._record_exit(name)
            elif entry == "config":
                self._record_opened_config(name)
        return has_stop_event

    def _record_command(self, command: str, running: Set[str]) -> None:
        if (
            self._start_candidates
        ):  # a successful `lxc-start` never exits, but becomes its container's monitor
            self._attribute_start()
        if command == START:
            self._start_candidates = set()
        elif command == AUTOSTART:
            self._bulk_candidates = {*running, *self._starts} - self._ended
            self._is_bulk_running = True
        else:
            if not self._stops.running:
                self._stops = _StopCommands()
            self._stops.add_command()

    def _record_opened_config(self, folder: str) -> None:
        if self._start_candidates is not None:
            self._start_candidates.add(folder)
        # Even if no command counts as running, one whose start was merged with another's may be.
        self._stops.opened.add(folder)
        if folder not in self._ended:
            self._stops.candidates.add(folder)

    def _record_exit(self, command: str) -> None:
        if command == START:
            self._attribute_start()
        elif command == AUTOSTART:
            for folder in self._bulk_candidates & self._ended:
                self._add_request({folder})
            self._bulk_candidates -= self._ended
        else:
            self._stops.ended_before_exit += self._stops.ended
            self._stops.ended = []
            self._attribute_stop()
            if self._stops.opened <= self._ended:
                for folder in self._stops.ended_before_exit:
                    self._add_request({folder})

    def _attribute_stop(self) -> None:
        """Records a stop request for the container that a finished stop command has probably stopped."""
        stops = self._stops
        stops.running = max(0, stops.running - 1)
        if stops.ended_before_exit:
            folder = stops.ended_before_exit.pop()
            stops.candidates.discard(folder)
            if folder in self._ended:  # otherwise, the command has rebooted the container
                self._add_request({folder})
        elif stops.candidates:  # the command didn't wait, or the container has a custom cgroup
            valid_s = AMBIGUOUS_VALID_S if stops.is_ambiguous else REQUEST_VALID_S
            self._add_request(set(stops.candidates), valid_s)

    def _add_request(self, folders: Set[str], valid_s: float = REQUEST_VALID_S) -> None:
        logger.debug("a stop was requested for one of %s", sorted(folders))
        self._requests.append(_Request(folders, time.monotonic() + valid_s))

    def _attribute_start(self) -> None:
        """Records which container an `lxc-start` tried to start, if it created no cgroup and only one container fits."""
        folders = self._start_candidates or set()
        self._start_candidates = None
        if len(folders) > 1:  # a container that was just stopped is probably being restarted
            folders = {folder for folder in folders if self._requests_for(folder)}
        if len(folders) == 1:
            (folder,) = folders
            logger.debug("a start was requested for %s", folder)
            self._drop_requests(folder)
            self._starts[folder] = time.monotonic()

    def _record_cgroup(self, cgroup: str, *, is_created: bool) -> None:
        """Records the start or end of a container. Ignores other cgroups."""
        folders = {PAYLOAD_PREFIX + folder.rpartition("/")[2]: folder for folder in self._watched}
        # LXC appends a number if the cgroup of an earlier run is left over.
        folder = folders.get(cgroup) or folders.get(re.sub(r"-\d+$", "", cgroup))
        if folder is None:
            return
        if not is_created:
            if folder in self._stops.candidates and folder not in self._ended:
                self._stops.ended.append(folder)
            self._ended.add(folder)
            return
        self._ended.discard(folder)
        self._stops.candidates.discard(folder)
        self._drop_requests(folder)
        self._bulk_candidates = set()  # `lxc-autostart` isn't stopping containers
        if self._start_candidates is not None:
            self._start_candidates = {folder}
            self._attribute_start()

    def _requests_for(self, folder: str) -> list[_Request]:
        return [request for request in self._requests if folder in request.folders]

    def _drop_requests(self, folder: str) -> None:
        self._requests = [request for request in self._requests if folder not in request.folders]

    def take_failed_starts(self, running: Set[str]) -> set[str]:
        """Returns the containers that were started since an earlier call, but haven't been seen running."""
        pending = {folder: at_s for folder, at_s in self._starts.items() if folder not in running}
        self._starts = {
            folder: at_s for folder, at_s in pending.items() if time.monotonic() - at_s < START_TIMEOUT_S
        }
        return pending.keys() - self._starts.keys()

    def take(self, folder: str, *, was_running: bool) -> bool:
        """Returns True if a stop request explains why a container is down, and removes that request.

        A request that may refer to several containers counts only for one that `was_running` at the previous poll.
        """
        request = min(self._requests_for(folder), key=lambda each: len(each.folders), default=None)
        if request is not None and (was_running or len(request.folders) == 1):
            self._requests.remove(request)
        elif not self._is_being_stopped(folder):
            return False
        self._starts.pop(folder, None)
        return True

    def _is_being_stopped(self, folder: str) -> bool:
        """Returns True if a stop command that isn't recorded as a request yet explains why a container is down."""
        has_custom_cgroup = folder not in self._ended
        if folder in self._bulk_candidates and (self._is_bulk_running or has_custom_cgroup):
            return True
        stops = self._stops
        return stops.running > 0 and not stops.is_ambiguous and folder in stops.candidates


def _count_programs(root: str) -> Counter[str]:
    """Counts the running LXC commands by program name. A container's monitor process counts under its title instead."""
    programs: Counter[str] = Counter()
    for pid in filter(str.isdecimal, list_folder(f"{root}/proc")):
        with contextlib.suppress(OSError):
            # Reading the command line of an arbitrary process can hang.
            if read_text(f"{root}/proc/{pid}/comm").strip() in COMMANDS:
                program = read_text(f"{root}/proc/{pid}/cmdline").partition("\0")[0]
                programs[program.rpartition("/")[2]] += 1
    return programs
