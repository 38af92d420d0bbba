"""Supervises the daemons of one node: starts and stops their processes, and publishes the events that follow.

The engine decides when to start and stop a daemon, and how long to wait after a crash. The supervisor carries that
out. Its events are `starting`, `started`, `health`, `saturation`, `crashed`, `killed` and `exited_cleanly`, in the
order in which they happen. One timer polls the logs of all daemons; everything else is driven by the event loop."""

import asyncio
import logging
import math
import os
import time
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from pathlib import Path

import msgspec
from msgspec.structs import replace

from agent.daemons.daemon_controls import DaemonControl
from agent.programs.reconciler.actions import DispatchError
from agent.programs.reconciler.daemon_state import same_process
from agent.programs.reconciler.inputs import DaemonLifecycle
from agent.programs.supervisor import former_daemons
from agent.programs.supervisor.adopted import AdoptedUnit, AdoptedUnits
from agent.programs.supervisor.exit_status import with_full_disk
from agent.programs.supervisor.lost_runs import find_lost_runs
from agent.programs.supervisor.run_files import RunFile, SupervisorLock, fingerprint_of, new_run, read_run
from agent.programs.supervisor.supervisor_context import SupervisorContext
from agent.protocol.daemon_health import DaemonHealth
from agent.spec.spec_file import ControlHooks, DaemonSpec, Resources
from agent.system.files.disk_threads import run_on_disk, write_in_order, write_later, writes_done
from agent.system.files.full_disk import FullDisk
from agent.system.processes.process_id import boot_id, kill_run, leader_among, processes_of_run, stat_of
from discovery.error_log import log_and_ignore
from discovery.topic import Topic
lazy from agent.programs.supervisor.class_requirements import read_requirements
lazy from agent.programs.supervisor.daemon_log import DaemonLog
lazy from agent.programs.supervisor.daemon_process import DaemonProcess
lazy from agent.programs.supervisor.exec_errors import resource_error

logger = logging.getLogger(__name__)

POLL_INTERVAL_S = 1.0
ACTIVE_POLL_INTERVAL_S = 0.2
"""Log polling interval while a daemon is writing or a client is following a log."""
KILL_MARGIN_S = 5.0
"""Time that `stop_all` waits for processes to exit after SIGKILL."""
SEARCH_INTERVAL_S = 0.05
STOPPING_RETRY_MS = 500
UNWATCHED_END = "exited while no agent was running"


class DaemonFacts(msgspec.Struct, frozen=True, kw_only=True):
    """The present state of a daemon. `pid` is None while it doesn't run."""

    name: str
    pid: int | None = None
    ready: bool = False
    stopping: bool = False
    adopted: bool = False
    """True if an earlier agent process started the daemon, or if it is a unit or container."""
    status: str = ""
    """The human-readable status that the daemon sent with STATUS=."""
    health: DaemonHealth | None = None
    """None until the daemon or its health check has reported one."""
    reason: str = ""
    saturation: float | None = None
    notifications: int = 0
    refused_notifications: int = 0
    """Number of invalid notification lines and datagrams, plus datagrams from other users."""
    notification_pauses: int = 0
    """Times that the daemon had to wait because it sent too many notifications."""


async def _no_full_disk(spec: DaemonSpec) -> None:
    return None


class Supervisor:
    """Supervises the daemons whose files are in `folder`. Call `adopt_processes` before any other method.

    `on_event` receives the events for the engine, and `on_failure(daemon, reason)` the supervisor's own non-fatal
    errors. `admit(daemon, resources)` returns True if the node has the resources that a class requires. `adopted_units`
    are the units and containers that the spec names as daemons. `find_full_disk` returns a full disk that may have
    caused a crash, and `secret` returns a secret's value.
    """

    def __init__(
        self,
        folder: Path,
        *,
        node_id: str,
        on_event: Callable[[DaemonLifecycle], None],
        on_failure: Callable[[str, str], None],
        node_name: str = "",
        mesh: str = "",
        admit: Callable[[str, Resources | None], bool] = lambda daemon, resources: True,
        adopted_units: AdoptedUnits | None = None,
        find_full_disk: Callable[[DaemonSpec], Awaitable[FullDisk | None]] = _no_full_disk,
        secret: Callable[[str], bytes | None] = lambda name: None,
    ) -> None:
        self._admit = admit
        self._adopted_units = adopted_units
        self.snapshots: Topic[[str]] = Topic()
        """Published with a daemon's name when it saves a snapshot, starts or exits."""
        self._context = SupervisorContext(
            folder,
            node_id,
            node_name,
            mesh,
            on_event,
            on_failure,
            on_exit=self._on_process_end,
            on_snapshot=self.snapshots.publish,
            find_full_disk=find_full_disk,
            secret=secret,
        )
        self._lock = SupervisorLock(folder / ".lock")
        self._specs: dict[str, DaemonSpec] = {}
        self._processes: dict[str, DaemonProcess] = {}
        self._starting: dict[str, DaemonSpec] = {}
        """Specs of the daemons that are being started or adopted now, and are not among the processes yet."""
        self._launching: dict[str, asyncio.Event] = {}
        """Daemons whose command is being executed now; the event is set when that has succeeded or failed."""
        self._logs: dict[str, DaemonLog] = {}
        self.output: Topic[[str]] = Topic()
        """Published with a daemon's name when its log has new output."""
        self._timer: asyncio.TimerHandle | None = None
        self._is_active = False
        """True while logs are polled at the shorter interval."""
        self._end_waiters: list[asyncio.Future[None]] = []
        self._closed = False
        self._stop_all_deadline = math.inf
        """Deadline that `stop_all` set for all daemons to exit. Later calls of `stop` don't extend it."""

    async def adopt_processes(
        self, specs: Mapping[str, DaemonSpec], *, may_run_commands: bool = True
    ) -> list[str]:
        """Adopts the processes that an earlier agent left running, and returns the names of their daemons.

        Daemons that are in no spec any more are adopted too, so that the engine can stop them. Raises LocalError while
        another agent supervises this folder. Without `may_run_commands`, no health check or hook of these daemons runs.
        """
        self.set_specs(specs)
        folder = self._context.folder
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        await run_on_disk(self._lock.acquire)
        runs = [run for path in sorted(folder.glob("*/run.json")) if (run := read_run(path)) is not None]
        # An earlier call may have adopted some processes before it failed.
        runs = [run for run in runs if run.daemon not in self._processes]
        await self._find_leaders([run for run in runs if run.leader is None])
        lost = await self._recover_runs({*self._processes, *(run.daemon for run in runs)})

        ended = []
        for run in (*runs, *lost):
            if not may_run_commands:
                run.spec = replace(run.spec, health=None, control=ControlHooks())
            self._starting[run.daemon] = run.spec
            process = DaemonProcess.adopt(self._context, run, self._open_log(run.daemon))
            del self._starting[run.daemon]
            if process is None:
                logger.debug("daemon %s: exited before it could be adopted", run.daemon)
                ended.append(run)
                continue
            logger.debug("daemon %s: adopted process %s", run.daemon, process.pid)
            self._processes[run.daemon] = process
            self._update_process(run.daemon)
            if run in lost:
                # Without the run file, the spec that the process was started with is unknown.
                process.stop(math.inf)

        if ended:
            await self._clean_up(ended)
        self._schedule_poll()
        return sorted(self._processes)

    def set_specs(self, specs: Mapping[str, DaemonSpec]) -> None:
        """Replaces the specs of all daemons. Running processes get the changes that need no restart."""
        self._specs = dict(specs)
        for name in self._processes:
            self._update_process(name)
        self._close_former_logs()

    def _close_former_logs(self) -> None:
        for name in self._logs.keys() - {*self._specs, *self._processes}:
            if not self._logs[name].followed:
                del self._logs[name]

    def fingerprint(self, name: str) -> str | None:
        """Returns the hash of the spec that a daemon is running with, or None if the daemon isn't running.

        The value is already available when a new process publishes its first event.
        """
        unit = self._adopted_unit(name)
        if unit is not None:
            return unit.version
        process = self._processes.get(name)
        spec = self._starting.get(name) if process is None else process.spec
        return None if spec is None else fingerprint_of(spec)

    async def start(self, name: str) -> None:
        """Starts a daemon unless it is already running.

        Raises DispatchError if the command can't be executed, and also publishes a crash for the engine to count. If
        the daemon is still stopping, the DispatchError has a retry delay and no crash is published.
        """
        unit = self._adopted_unit(name)
        if unit is not None:
            await unit.start()
            return

        process = self._processes.get(name)
        if process is not None:
            if process.stop_requested:
                raise DispatchError(f"daemon {name}: is still stopping", STOPPING_RETRY_MS)
            return
        if name in self._starting or self._closed:
            return

        spec = self._specs.get(name)
        try:
            if spec is None:
                raise DispatchError(f"daemon {name}: no spec of that name")
            self._starting[name] = spec
            if not await self._check_class_requirements(name, spec):
                logger.debug("daemon %s: not started, stopped meanwhile or short of resources", name)
                return
            if not spec.entry_point and not spec.command:
                raise DispatchError(f"daemon {name}: neither `command` nor `entry_point`; set one of them")
            await self._launch(spec)
        except OSError as error:
            reason = resource_error(error)
            self._context.on_event(DaemonLifecycle(name, "crashed", reason=f"not started: {reason}"))
            raise DispatchError(f"daemon {name}: {reason}") from error
        except DispatchError as error:
            crash = DaemonLifecycle(name, "crashed", reason=f"not started: {error.reason}")
            # Loading a class runs its code, which may have failed on a full disk.
            if spec is not None and spec.entry_point:
                crash = with_full_disk(crash, await self._context.find_full_disk(spec))
            self._context.on_event(crash)
            raise
        finally:
            self._starting.pop(name, None)
        self._update_process(name)
        self._schedule_poll()
        self.snapshots.publish(name)

    async def _check_class_requirements(self, name: str, spec: DaemonSpec) -> bool:
        """Reads the resources that a daemon's class requires, unless the spec sets them.

        Returns False if the node lacks the resources, or the daemon was stopped while the class was loading.
        """
        if not spec.entry_point or spec.resources is not None:
            return True

        folder = self._context.daemon_folder(name)
        await write_in_order(folder.mkdir, parents=True, exist_ok=True, mode=0o700)
        resources = await read_requirements(self._context, spec)
        return name in self._starting and self._admit(name, resources)

    async def _launch(self, spec: DaemonSpec) -> None:
        self._launching[spec.name] = asyncio.Event()
        try:
            self._processes[spec.name] = await DaemonProcess.start(
                self._context, spec, self._open_log(spec.name)
            )
        finally:
            self._launching.pop(spec.name).set()

    async def _wait_for_launches(self) -> None:
        """Waits until all daemon starts in progress have finished. A start from a hung file system ends with a timeout."""
        while self._launching:
            await next(iter(self._launching.values())).wait()

    async def stop(self, name: str, limit_ms: int | None) -> None:
        """Stops a daemon, and kills it after its grace period, or after `limit_ms` if that is less.

        An exit event is published even if the daemon isn't running, because the engine waits for that event.
        """
        unit = self._adopted_unit(name)
        if unit is not None:
            unit.stop(self._timeout_s(limit_ms))
            return
        while name in self._launching:
            await self._launching[name].wait()
        process = self._processes.get(name)
        if process is None:
            self._starting.pop(name, None)
            self._context.on_event(DaemonLifecycle(name, "exited_cleanly", reason="it was not running"))
        else:
            process.stop(self._timeout_s(limit_ms))

    def limit_stops(self, limit_ms: int | None) -> None:
        """Changes how long the daemons that are currently stopping may take before they are killed.

        With None, only each daemon's own grace period applies.
        """
        processes: list[DaemonProcess | AdoptedUnit] = [*self._processes.values()]
        if self._adopted_units is not None:
            processes += self._adopted_units.all()
        for process in processes:
            if process.stop_requested:
                process.stop(self._timeout_s(limit_ms))

    def _timeout_s(self, limit_ms: int | None) -> float:
        timeout_s = math.inf if limit_ms is None else limit_ms / 1000
        return min(timeout_s, max(0.0, self._stop_all_deadline - time.monotonic()))

    def send_control(self, control: DaemonControl, name: str | None = None) -> None:
        """Sends a control message to the daemon `name`, or to all for None. Ignores Shutdown, which `stop` sends."""
        for key, process in tuple(self._processes.items()):
            if name in (None, key):
                process.send_control(control)

    async def stop_all(self, grace_s: float, keep: Callable[[DaemonSpec], bool] = lambda spec: False) -> None:
        """Stops all daemons concurrently, and waits up to `grace_s` plus KILL_MARGIN_S for them to exit.

        A daemon is left running if `keep` returns True for its latest spec.
        """
        stopping = {}
        await self._wait_for_launches()
        self._starting.clear()
        self._stop_all_deadline = time.monotonic() + grace_s
        for name, process in tuple(self._processes.items()):
            if not keep(self._specs.get(name, process.spec)):
                stopping[name] = process
                process.stop(grace_s)

        deadline = self._stop_all_deadline + KILL_MARGIN_S
        while any(self._processes.get(name) is process for name, process in stopping.items()):
            remaining_s = deadline - time.monotonic()
            if remaining_s <= 0:
                logger.debug("gave up waiting for daemons to exit")
                return
            process_end = asyncio.get_running_loop().create_future()
            self._end_waiters.append(process_end)
            await asyncio.wait([process_end], timeout=remaining_s)

    def outdated_classes(self) -> list[str]:
        """Returns the names of the class-based daemons whose source files have changed since they started."""
        return sorted(name for name, process in self._processes.items() if process.code_changed)

    def _adopted_unit(self, name: str) -> AdoptedUnit | None:
        """Returns the systemd unit or container that is managed as the daemon `name`, or None if there is none.

        Also returns None while the supervisor still runs a process of its own under that name.
        """
        if self._adopted_units is None or name in self._processes:
            return None
        return self._adopted_units.of(name)

    def names(self) -> list[str]:
        """Returns the names of all daemons that have a process, including starting and stopping daemons."""
        return sorted(self._processes)

    def facts(self, name: str) -> DaemonFacts:
        """Returns the present state of a daemon, running or not."""
        unit = self._adopted_unit(name)
        if unit is not None:
            return _unit_facts(name, unit)
        process = self._processes.get(name)
        if process is None:
            return DaemonFacts(name=name)

        health, reason = process.condition
        notify_socket = process.notify_socket
        return DaemonFacts(
            name=name,
            pid=process.pid,
            ready=process.ready,
            stopping=process.stopping,
            adopted=process.adopted,
            status=process.status,
            health=health if process.health_known or reason else None,
            reason=reason,
            saturation=process.saturation,
            notifications=notify_socket.received if notify_socket else 0,
            refused_notifications=notify_socket.invalid + notify_socket.foreign if notify_socket else 0,
            notification_pauses=notify_socket.pauses if notify_socket else 0,
        )

    def log(self, name: str) -> DaemonLog | None:
        """Returns a daemon's log, including earlier runs, or None if the daemon is unknown or has no log."""
        if name not in self._specs and name not in self._processes:
            return None
        if name not in self._logs and not (self._context.daemon_folder(name) / "log").exists():
            return None
        return self._open_log(name)

    def former_log(self, name: str) -> DaemonLog | None:
        """Returns the log of a daemon that was removed from the spec, or None if the log no longer exists."""
        return self._open_log(name) if former_daemons.has_log(self._context.folder, name) else None

    def delete_former(self) -> None:
        """Deletes the expired logs and snapshots of daemons that were removed from the spec, in the background."""
        self._close_former_logs()
        present = {*self._specs, *self._processes, *self._starting}
        write_later(
            self._context.folder, partial(former_daemons.delete_former, self._context.folder, present)
        )

    def run_id(self, name: str) -> str | None:
        """Returns the random id that identifies the current start of a daemon, or None if the daemon isn't running."""
        process = self._processes.get(name)
        return None if process is None else process.run.id

    def snapshot_file(self, name: str) -> Path:
        """Returns the file in which a daemon keeps its last snapshot."""
        return self._context.snapshot_file(name)

    def has_snapshots(self, name: str) -> bool:
        """Returns True if a daemon has saved a snapshot, or has reported that it will."""
        process = self._processes.get(name)
        return (process is not None and process.has_snapshots) or self.snapshot_file(name).exists()

    def copied_log(self, name: str) -> DaemonLog | None:
        """Returns a daemon's log for replication to other nodes, or None unless its spec enables `copy_log`."""
        spec = self._specs.get(name)
        return self.log(name) if spec is not None and spec.copy_log else None

    async def close(self) -> None:
        """Ends the supervision and leaves all processes running, for the next agent to adopt. Safe to call twice."""
        if self._closed:
            return
        self._closed = True
        await self._wait_for_launches()
        self._starting.clear()
        if self._adopted_units is not None:
            self._adopted_units.release()
        if self._timer is not None:
            self._timer.cancel()

        processes = list(self._processes.values())
        self._processes = {}
        for process in processes:
            process.detach()
        for log in self._logs.values():
            await log.flush()
        await writes_done()  # the next agent reads the run files
        self._lock.release()

    # --- helpers

    def _update_process(self, name: str) -> None:
        """Applies a daemon's changed spec to its running process, unless the change requires a restart."""
        process = self._processes.get(name)
        spec = self._specs.get(name)
        if process is None or spec is None or spec == process.spec:
            return
        if same_process(fingerprint_of(process.spec), fingerprint_of(spec)):
            process.update_spec(spec)

    async def _find_leaders(self, runs: list[RunFile]) -> None:
        """Finds each daemon's session leader process, if its saved state (run file) lacks the `leader` field.

        It is missing if the previous agent was killed between starting the daemon and saving its pid.
        """
        for attempt in range(2):
            run_ids = {run.id for run in runs if run.leader is None}
            if not run_ids:
                return
            if attempt:
                await asyncio.sleep(SEARCH_INTERVAL_S)
            pids_by_run = await asyncio.to_thread(processes_of_run, run_ids)
            for run in runs:
                if run.leader is None:
                    run.leader = leader_among(pids_by_run.get(run.id, ()))

    async def _recover_runs(self, exclude: set[str]) -> list[RunFile]:
        """Returns rebuilt run files (saved process state) for running daemons whose file is damaged or missing.

        Each such file is also reported as a failure. The daemons in `exclude` are skipped.
        """
        context = self._context
        names = {*self._specs, *(path.name for path in context.folder.glob("[!.]*"))} - exclude
        lost = await asyncio.to_thread(find_lost_runs, context, names) if names else {}

        runs = []
        for name in sorted(names):
            path = context.run_file(name)
            is_damaged = os.path.lexists(path)
            run = self._recover_run(name, lost.get(name, {}))
            if run is not None:
                runs.append(run)
            if is_damaged or name in lost:
                with log_and_ignore(logger, "deleting a damaged run file", OSError):
                    path.parent.mkdir(exist_ok=True, mode=0o700)
                    path.unlink()
                outcome = (
                    "stopping processes left from its last run" if name in lost else "it was not running"
                )
                context.on_failure(name, f"{path} was {'damaged' if is_damaged else 'missing'}; {outcome}")
        return runs

    def _recover_run(self, name: str, pids_by_run: Mapping[str, list[int]]) -> RunFile | None:
        """Rebuilds a daemon's lost run file (saved process state) from its surviving processes.

        `pids_by_run` has one group of processes for each start of the daemon. The oldest group that still has a session
        leader is recovered, and the others are killed. Returns None if no group has one.
        """
        run = None
        recovered_group = None
        for run_id, pids in pids_by_run.items():
            leader = leader_among(pids) if run is None else None
            if leader is not None:
                run = new_run(self._specs.get(name) or DaemonSpec(name=name))
                run.id = run_id or run.id
                run.leader = leader
                run.ready = True
                recovered_group = leader.pid
            else:
                # The recovered process group is spared, because it is stopped along with its leader.
                strays = [pid for pid in pids if (stat := stat_of(pid)) and stat.group != recovered_group]
                kill_run(strays, run_id or None)
        return run

    async def _clean_up(self, runs: list[RunFile]) -> None:
        """Kills the leftover processes of daemons that exited while no agent ran, and publishes their crashes.

        If the host has rebooted, the exit is reported but doesn't count as a crash.
        """
        pids_by_run = await asyncio.to_thread(processes_of_run, {run.id for run in runs})
        for run in runs:
            kill_run(pids_by_run.get(run.id, ()), run.id)
            with log_and_ignore(logger, "deleting a stale run file", OSError):  # a read-only disk
                self._context.run_file(run.daemon).unlink()
            if run.leader is None or run.stop_requested:
                continue
            if run.boot == boot_id():
                self._context.on_event(DaemonLifecycle(run.daemon, "crashed", reason=UNWATCHED_END))
            else:
                self._context.on_failure(run.daemon, UNWATCHED_END)

    def _open_log(self, name: str) -> DaemonLog:
        if name not in self._logs:
            path = self._context.daemon_folder(name) / "log"
            self._logs[name] = DaemonLog(path, on_follow=self._poll_soon)
        return self._logs[name]

    def _on_process_end(self, name: str) -> None:
        self._processes.pop(name, None)
        self.output.publish(name)  # its last lines
        self.snapshots.publish(name)
        waiters = self._end_waiters
        self._end_waiters = []
        for waiter in waiters:
            if not waiter.done():
                waiter.set_result(None)

    def _poll_logs(self) -> None:
        self._timer = None
        self._is_active = False
        for name, process in tuple(self._processes.items()):
            if process.poll_log():
                self._is_active = True
                self.output.publish(name)
        for log in self._logs.values():
            if log.followed:
                log.poll()
                self._is_active = True
        self._schedule_poll()

    def _poll_soon(self) -> None:
        """Switches to the shorter polling interval immediately, because a client has started following a log."""
        if not self._is_active:
            self._is_active = True
            if self._timer is not None:
                self._timer.cancel()
                self._timer = None
            self._schedule_poll()

    def _schedule_poll(self) -> None:
        if self._timer is None and not self._closed and (self._processes or self._is_active):
            interval_s = ACTIVE_POLL_INTERVAL_S if self._is_active else POLL_INTERVAL_S
            self._timer = asyncio.get_running_loop().call_later(interval_s, self._poll_logs)


def _unit_facts(name: str, unit: AdoptedUnit) -> DaemonFacts:
    health, reason = unit.condition
    if unit.timer_problem and not unit.up:
        return DaemonFacts(name=name, adopted=True, status=unit.status, health=DaemonHealth.UNHEALTHY)
    return DaemonFacts(
        name=name,
        pid=unit.pid if unit.up else None,
        ready=unit.up,
        stopping=unit.stop_requested,
        adopted=True,
        status=unit.status,
        health=health if unit.up and (unit.health_known or reason) else None,
        reason=reason if unit.up else unit.unknown_reason,
    )
