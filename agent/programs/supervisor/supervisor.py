"""Supervises the daemons of one node: starts and stops their processes, and publishes the events that follow.

The engine decides when to start and stop a daemon, and how long to wait after a crash. The supervisor carries that
out. Its events are `starting`, `started`, `health`, `saturation`, `crashed`, `killed` and `exited_cleanly`, in the
order in which they happen. One timer polls the logs of all daemons; everything else is driven by the event loop."""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import time
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from agent.core.daemon_health import DaemonHealth
from agent.daemons.daemon_controls import DaemonControl
from agent.process.process_id import boot_id, kill_run, leader_among, processes_of_run, stat_of
from agent.process.system.disk_threads import run_on_disk, write_in_order, write_later, writes_done
from agent.process.system.full_disk import FullDisk
from agent.programs.reconciler.actions import DispatchError
from agent.programs.reconciler.daemon_state import same_process
from agent.programs.reconciler.inputs import DaemonLifecycle
from agent.programs.supervisor import former_daemons
from agent.programs.supervisor.adopted import AdoptedUnit, AdoptedUnits
from agent.programs.supervisor.exit_status import with_full_disk
from agent.programs.supervisor.lost_runs import find_lost_runs
from agent.programs.supervisor.run_files import RunFile, SupervisorLock, fingerprint_of, new_run, read_run
from agent.programs.supervisor.supervisor_context import SupervisorContext
from agent.spec.spec_file import DaemonSpec, Resources
from discovery.topic import Topic

if TYPE_CHECKING:  # loaded when it is first needed
    from agent.programs.supervisor.daemon_log import DaemonLog
    from agent.programs.supervisor.daemon_process import DaemonProcess

POLL_INTERVAL_S = 1.0
ACTIVE_POLL_INTERVAL_S = 0.2
"""Interval while a daemon writes, or somebody follows a log."""
KILL_MARGIN_S = 5.0
"""Time that `stop_all` waits for the ends of processes after SIGKILL."""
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
    """An earlier agent process has started the daemon."""
    status: str = ""
    """STATUS= of the daemon, for people."""
    health: DaemonHealth | None = None
    """None until the daemon or its health check has reported one."""
    reason: str = ""
    saturation: float | None = None
    notifications: int = 0
    refused_notifications: int = 0
    """Invalid lines and datagrams, and datagrams of other users."""
    notification_pauses: int = 0
    """Times that the daemon had to wait because it sent too many notifications."""


async def _no_full_disk(spec: DaemonSpec) -> None:
    return None


class Supervisor:
    """Supervises the daemons whose files are in `folder`, from one event loop. `adopt_processes` comes first.

    `on_event` gets the events for the engine. `on_failure(daemon, reason)` gets failures of the supervisor itself,
    after which it goes on. `admit(daemon, resources)` returns True when the node has enough free for a class with
    these requirements. `adopted_units` are the units and containers that the spec names as daemons. `find_full_disk`
    returns the full disk that may have made a daemon crash, and `secret` the value of a secret."""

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
        """A daemon has saved a snapshot, or its process has begun or ended; with its name."""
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
        """A daemon wrote to its log; with its name."""
        self._timer: asyncio.TimerHandle | None = None
        self._is_active = False
        """True while logs are polled at the shorter interval."""
        self._end_waiters: list[asyncio.Future[None]] = []
        self._closed = False
        self._stop_all_deadline = math.inf
        """Latest end of all daemons once `stop_all` was called. Later calls of `stop` don't extend it."""

    async def adopt_processes(self, specs: Mapping[str, DaemonSpec]) -> list[str]:
        """Adopts the processes that an earlier agent left running, and returns the names of their daemons.

        Daemons that are in no spec any more are adopted too, so that the engine can stop them. LocalError while
        another agent supervises this folder."""
        self.set_specs(specs)
        folder = self._context.folder
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        await run_on_disk(self._lock.acquire)
        runs = [run for path in sorted(folder.glob("*/run.json")) if (run := read_run(path)) is not None]
        runs = [
            run for run in runs if run.daemon not in self._processes
        ]  # an earlier try may have failed halfway
        await self._find_leaders([run for run in runs if run.leader is None])
        lost = await self._recover_runs({*self._processes, *(run.daemon for run in runs)})
        ended = []
        for run in (*runs, *lost):
            from agent.programs.supervisor.daemon_process import DaemonProcess

            self._starting[run.daemon] = run.spec
            process = DaemonProcess.adopt(self._context, run, self._open_log(run.daemon))
            del self._starting[run.daemon]
            if process is not None:
                self._processes[run.daemon] = process
                self._update_process(run.daemon)
                if run in lost:  # the spec that it was started with is unknown
                    process.stop(math.inf)
            else:
                ended.append(run)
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
        """Returns `fingerprint_of` the spec that the running process was started with; None when none runs.

        Valid from the first event of a new process on."""
        if (unit := self._adopted_unit(name)) is not None:
            return unit.version
        process = self._processes.get(name)
        spec = self._starting.get(name) if process is None else process.spec
        return None if spec is None else fingerprint_of(spec)

    async def start(self, name: str) -> None:
        """Starts a daemon; does nothing when it runs. DispatchError when its command can't be executed.

        That error is published as a crash too, so that the engine counts it. A daemon that still stops is no crash:
        the error then says when to try again."""
        if (unit := self._adopted_unit(name)) is not None:
            await unit.start()
            return
        if (process := self._processes.get(name)) is not None:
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
            if spec.entry_point and spec.resources is None:
                from agent.programs.supervisor.class_requirements import read_requirements

                folder = self._context.daemon_folder(name)
                await write_in_order(folder.mkdir, parents=True, exist_ok=True, mode=0o700)
                resources = await read_requirements(self._context, spec)
                if name not in self._starting or not self._admit(name, resources):
                    return  # stopped meanwhile, or held back by the engine
            if not spec.entry_point and not spec.command:
                raise DispatchError(f"daemon {name}: neither `command` nor `entry_point`; set one of them")
            await self._launch(spec)
        except OSError as error:
            from agent.programs.supervisor.exec_errors import resource_error

            reason = resource_error(error)
            self._context.on_event(DaemonLifecycle(name, "crashed", reason=f"not started: {reason}"))
            raise DispatchError(f"daemon {name}: {reason}") from error
        except DispatchError as error:
            crash = DaemonLifecycle(name, "crashed", reason=f"not started: {error.reason}")
            if spec is not None and spec.entry_point:  # its code has run, and may have written
                crash = with_full_disk(crash, await self._context.find_full_disk(spec))
            self._context.on_event(crash)
            raise
        finally:
            self._starting.pop(name, None)
        self._update_process(name)
        self._schedule_poll()
        self.snapshots.publish(name)

    async def _launch(self, spec: DaemonSpec) -> None:
        self._launching[spec.name] = asyncio.Event()
        try:
            from agent.programs.supervisor.daemon_process import DaemonProcess

            self._processes[spec.name] = await DaemonProcess.start(
                self._context, spec, self._open_log(spec.name)
            )
        finally:
            self._launching.pop(spec.name).set()

    async def _wait_for_launches(self) -> None:
        """Waits until no command is being executed. A path that hangs delays this by its limit."""
        while self._launching:
            await next(iter(self._launching.values())).wait()

    async def stop(self, name: str, limit_ms: int | None) -> None:
        """Stops a daemon, and kills it after its grace period, or after `limit_ms` if that is less.

        A daemon that doesn't run is published as ended, because the engine waits for that event."""
        if (unit := self._adopted_unit(name)) is not None:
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
        """Gives the daemons that are stopping now another time limit. None: only their own grace periods count."""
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
        """Sends a control to one daemon, or to all. Shutdown is left out, because `stop` sends it."""
        for key, process in tuple(self._processes.items()):
            if name in (None, key):
                process.send_control(control)

    async def stop_all(self, grace_s: float, keep: Callable[[DaemonSpec], bool] = lambda spec: False) -> None:
        """Stops all daemons at the same time, and waits until they have ended: `grace_s` and 5 s at most.

        Daemons run on if `keep` returns True for their latest spec."""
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
            left_s = deadline - time.monotonic()
            if left_s <= 0:
                return
            process_end = asyncio.get_running_loop().create_future()
            self._end_waiters.append(process_end)
            await asyncio.wait([process_end], timeout=left_s)

    def outdated_classes(self) -> list[str]:
        """Returns the names of the daemon classes whose files on disk are newer than those that they run."""
        return sorted(name for name, process in self._processes.items() if process.code_changed)

    def _adopted_unit(self, name: str) -> AdoptedUnit | None:
        """Returns the unit or container of a daemon; None while a process that had this name before still ends."""
        if self._adopted_units is None or name in self._processes:
            return None
        return self._adopted_units.of(name)

    def names(self) -> list[str]:
        """Returns the names of all daemons with a process, also of those that start or stop now."""
        return sorted(self._processes)

    def facts(self, name: str) -> DaemonFacts:
        """Returns the present state of a daemon, running or not."""
        if (unit := self._adopted_unit(name)) is not None:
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
        """Returns the log of a daemon, with the output of earlier runs. None when there never was any."""
        if name not in self._specs and name not in self._processes:
            return None
        if name not in self._logs and not (self._context.daemon_folder(name) / "log").exists():
            return None
        return self._open_log(name)

    def former_log(self, name: str) -> DaemonLog | None:
        """Returns the log of a daemon that has left the spec, while `former_daemons` keeps it."""
        return self._open_log(name) if former_daemons.has_log(self._context.folder, name) else None

    def delete_former(self) -> None:
        """Deletes the files of daemons that left the spec long ago."""
        self._close_former_logs()
        present = {*self._specs, *self._processes, *self._starting}
        write_later(
            self._context.folder, partial(former_daemons.delete_former, self._context.folder, present)
        )

    def run_id(self, name: str) -> str | None:
        """Returns the id of the process of a daemon; None while none runs."""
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
        """Returns the log of a daemon if other nodes may keep copies of it."""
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
        processes, self._processes = list(self._processes.values()), {}
        for process in processes:
            process.detach()
        for log in self._logs.values():
            await log.flush()
        await writes_done()  # the next agent reads the run files
        self._lock.release()

    # --- helpers

    def _update_process(self, name: str) -> None:
        """Passes a changed spec to the running process, unless the change needs a new one."""
        process, spec = self._processes.get(name), self._specs.get(name)
        if process is None or spec is None or spec == process.spec:
            return
        if same_process(fingerprint_of(process.spec), fingerprint_of(spec)):
            process.update_spec(spec)

    async def _find_leaders(self, runs: list[RunFile]) -> None:
        """Searches the processes of runs whose agent was killed before it could write down their pid."""
        for attempt in range(2):
            run_ids = {run.id for run in runs if run.leader is None}
            if not run_ids:
                return
            if attempt:
                await asyncio.sleep(SEARCH_INTERVAL_S)
            found = await asyncio.to_thread(processes_of_run, run_ids)
            for run in runs:
                if run.leader is None:
                    run.leader = leader_among(found.get(run.id, ()))

    async def _recover_runs(self, known: set[str]) -> list[RunFile]:
        """Reports damaged and missing run files, and returns a new run for the oldest process of each such daemon.

        Processes of other runs of that daemon are killed, and so are those of a run without a leader."""
        context, runs = self._context, []
        names = {*self._specs, *(path.name for path in context.folder.glob("[!.]*"))} - known
        found = await asyncio.to_thread(find_lost_runs, context, names) if names else {}
        for name in sorted(names):
            path, run = context.run_file(name), None
            is_damaged = os.path.lexists(path)
            for run_id, pids in found.get(name, {}).items():
                if run is None and (leader := leader_among(pids)) is not None:
                    run = new_run(self._specs.get(name) or DaemonSpec(name=name))
                    run.id, run.leader, run.ready = run_id or run.id, leader, True
                    runs.append(run)
                else:
                    group = run and run.leader and run.leader.pid  # it ends with its leader
                    kill_run(
                        [p for p in pids if (stat := stat_of(p)) and stat.group != group], run_id or None
                    )
            if is_damaged or name in found:
                with contextlib.suppress(OSError):
                    path.parent.mkdir(exist_ok=True, mode=0o700)
                    path.unlink()
                left = "stopping processes left from its last run" if name in found else "it was not running"
                context.on_failure(name, f"{path} was {'damaged' if is_damaged else 'missing'}; {left}")
        return runs

    async def _clean_up(self, runs: list[RunFile]) -> None:
        """Cleans up after daemons that ended while no agent ran: kills their other processes, publishes a crash.

        After a reboot the end is no crash of the daemon."""
        found = await asyncio.to_thread(processes_of_run, {run.id for run in runs})
        for run in runs:
            kill_run(found.get(run.id, ()), run.id)
            with contextlib.suppress(OSError):  # a read-only disk
                self._context.run_file(run.daemon).unlink()
            if run.leader is None or run.stop_requested:
                continue
            if run.boot == boot_id():
                self._context.on_event(DaemonLifecycle(run.daemon, "crashed", reason=UNWATCHED_END))
            else:
                self._context.on_failure(run.daemon, UNWATCHED_END)

    def _open_log(self, name: str) -> DaemonLog:
        if name not in self._logs:
            from agent.programs.supervisor.daemon_log import DaemonLog  # late: many hosts have no daemons

            path = self._context.daemon_folder(name) / "log"
            self._logs[name] = DaemonLog(path, on_follow=self._poll_soon)
        return self._logs[name]

    def _on_process_end(self, name: str) -> None:
        self._processes.pop(name, None)
        self.output.publish(name)  # its last lines
        self.snapshots.publish(name)
        waiters, self._end_waiters = self._end_waiters, []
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
        """Switches to the shorter interval at once, because somebody follows a log."""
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
    if unit.timer_trouble and not unit.up:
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
