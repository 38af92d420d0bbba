"""Supervises one process of a daemon, from its start or adoption until it exits."""

import asyncio
import logging
import math
import os
import signal
import time
from collections.abc import Callable
from typing import Literal

from agent.daemons.daemon_controls import DaemonControl, Shutdown
from agent.programs.reconciler.actions import DispatchError
from agent.programs.reconciler.inputs import DaemonLifecycle
from agent.programs.supervisor.adopted import adoption_reason
from agent.programs.supervisor.control_delivery import ControlSender, hook_environment, limit_grace
from agent.programs.supervisor.daemon_log import DaemonLog
from agent.programs.supervisor.exec_errors import failure_hint, resource_error
from agent.programs.supervisor.exit_status import CLEAN_END, ExitContext, explain_exit, with_full_disk
from agent.programs.supervisor.health_checks import run_checks
from agent.programs.supervisor.launch import (
    command_of,
    launch,
    other_user,
    readiness_of,
    stop_signal,
    user_of,
)
from agent.programs.supervisor.notify_socket import Notification, NotifySocket, socket_name
from agent.programs.supervisor.reported_health import HealthState
from agent.programs.supervisor.run_files import RunFile, new_run
from agent.programs.supervisor.supervisor_context import SupervisorContext
from agent.programs.supervisor.watchdog import Watchdog
from agent.protocol.daemon_health import HEALTHY_CONDITION, Condition, DaemonHealth
from agent.spec.spec_file import DaemonSpec
from agent.system.files.disk_threads import write_in_order, write_later
from agent.system.files.full_disk import FullDisk
from agent.system.files.path_calls import call_on_path
from agent.system.processes.process_id import (
    ProcessEnd,
    age_s,
    identify,
    is_any_group_running,
    kill_run,
    name_of,
    pidfd_of,
    poll_exit,
    processes_of_run,
    run_id_of,
    signal_group,
    signal_one,
    stat_of,
)
from agent.system.processes.run_program import release_process
from discovery.error_log import log_and_ignore

logger = logging.getLogger(__name__)

EARLY_EXIT_S = 60.0
"""An exit within this time of the start suggests a wrong command or setting, so its output is reported."""
GROUP_CHECK_INTERVAL_S = 0.1
ABORT_TIMEOUT_S = 2.0
"""Time from SIGABRT to SIGKILL after a watchdog timeout: enough to write a core dump."""
KILL_TIMEOUT_S = 5.0
"""A process that still exists this long after SIGKILL is reported as a failure."""
STOP_TIME_STEP_S = 0.01
"""Smallest change of the kill deadline for which a stopping daemon gets a new Shutdown message."""
SNAPSHOT_SAVED = "saved"
ADOPTED_START_TIMEOUT_S = 20.0
"""Minimum start timeout after adoption. The daemon has to repeat a READY=1 that it sent while no agent ran."""


class DaemonProcess:
    """Supervises one process of a daemon. Created by `start` or `adopt`; calls `context.on_exit` at its end."""

    def __init__(self, context: SupervisorContext, run: RunFile, log: DaemonLog, *, adopted: bool) -> None:
        self.run = run
        self.adopted = adopted
        self.status = ""
        self.stopping = False
        """True once the daemon has sent STOPPING=1, or a stop was requested."""
        self.code_changed = False
        """True if the source files of the daemon's class have changed since the process loaded them."""
        self.health_known = False
        """True once the daemon or its health check has reported a health."""
        self.has_snapshots = False
        """True once the daemon has reported that it saves snapshots."""
        self.notify_socket: NotifySocket | None = None
        self.log = log
        self._context = context
        self._loop = asyncio.get_running_loop()
        self._leader_fd: int | None = None
        self._main_fd: int | None = None
        self._health = HealthState(run.daemon, self._publish, (run.health, run.reason))
        self._env = context.environment(run)
        self._controls = ControlSender(
            run.spec,
            self._env,
            socket_name(context.node_id, run.daemon, run.token, "c"),
            pid=lambda: self.pid,
            send_signal=self._signal_main,
            on_failure=self._report_failure,
        )
        self._failure = ""
        """Why the agent is terminating the daemon, such as a watchdog timeout. Empty for a requested stop."""
        self._start_deadline: float | None = None
        self._error_number: int | None = None
        """ERRNO= of the daemon, sent before a failure."""
        self._snapshot_result = SNAPSHOT_SAVED
        """The daemon's last X_QD_SNAPSHOT value: `saved`, or an error message."""
        self._kill_at: float | None = None
        self._grace_deadline: float | None = None
        """End of the daemon's own grace period, with its extensions. None until the stop."""
        self._stopped_at = 0.0
        self._stop_deadline = math.inf
        """Deadline set by the most recent call of `stop`."""
        watchdog_s = run.spec.watchdog_s if run.watchdog_s is None else run.watchdog_s
        self._watchdog = Watchdog(watchdog_s, self._on_watchdog_timeout)
        self._timers: dict[str, asyncio.TimerHandle] = {}
        self._health_check: asyncio.Task[None] | None = None
        self._early_notifications: list[Notification] = []
        """Notifications that arrived before `start` had the pid."""
        self._killed = self._closed = False

    @classmethod
    async def start(cls, context: SupervisorContext, spec: DaemonSpec, log: DaemonLog) -> DaemonProcess:
        """Starts the daemon's command. On failure, cleans up and raises DispatchError."""
        run = new_run(spec)
        # Validate the spec before anything is created. Each call may raise DispatchError.
        stop_signal(spec)
        other_user(spec)
        context.require_secrets(spec)
        process = cls(context, run, log, adopted=False)
        path = context.run_file(spec.name)
        try:
            process._open_notify_socket()
            output = await log.open()
            try:
                run.log_file = log.file
                await write_in_order(run.writer(path))
                pid, fd = await launch(spec, process._env, output)
            finally:
                os.close(output)
        except BaseException as error:
            process._remove_files()
            if isinstance(error, OSError):
                raise DispatchError(f"{path.parent}: {resource_error(error)}") from error
            raise

        process._leader_fd = process._main_fd = fd
        process.run.leader = identify(pid)
        process._write_run_file()
        process._supervise()
        early = process._early_notifications
        process._early_notifications = []
        for notification in early:
            process._on_notification(notification)
        return process

    @classmethod
    def adopt(cls, context: SupervisorContext, run: RunFile, log: DaemonLog) -> DaemonProcess | None:
        """Supervises a process that an earlier agent has started. Returns None if that process is gone.

        If the agent replaced itself with exec, the process is still its child, so the exit status can be read.
        """
        if run.leader is None:
            return None
        leader_fd = pidfd_of(run.leader)
        main_fd = leader_fd if run.main is None else pidfd_of(run.main)
        if main_fd is None:
            if leader_fd is not None:
                os.close(leader_fd)
            return None

        process = cls(context, run, log, adopted=True)
        process._leader_fd = leader_fd
        process._main_fd = main_fd
        process.stopping = run.stop_requested
        log.adopt(process.pid, run.log_file)
        try:
            process._open_notify_socket()
        except OSError as error:
            process._report_failure(f"its READY=1 and watchdog messages can't be received: {error.strerror}")
        process._supervise(running_s=age_s(run.leader))
        return process

    @property
    def pid(self) -> int:
        main = self.run.main or self.run.leader
        return 0 if main is None else main.pid

    @property
    def ready(self) -> bool:
        return self.run.ready

    @property
    def stop_requested(self) -> bool:
        return self.run.stop_requested

    @property
    def spec(self) -> DaemonSpec:
        """The spec that the process was started with, plus later changes that needed no restart."""
        return self.run.spec

    @property
    def condition(self) -> Condition:
        return self._health.condition

    @property
    def saturation(self) -> float | None:
        return self._health.saturation

    @property
    def _is_early_exit(self) -> bool:
        return time.time() - self.run.started_ms / 1000 < EARLY_EXIT_S

    def update_spec(self, spec: DaemonSpec) -> None:
        """Applies a changed spec to the running process. A stop in progress keeps its deadlines."""
        previous = self.run.spec
        self.run.spec = spec
        self._write_run_file()
        self._controls.spec = spec
        if self.run.ready and previous.health != spec.health:
            self._health.check_result = HEALTHY_CONDITION
            self._health.publish()
            self._start_health_check()
        if self._start_deadline is not None and "start" in self._timers:
            self._start_deadline += spec.start_timeout_s - previous.start_timeout_s
            self._set_timer("start", self._start_deadline, self._on_start_timeout)

    def stop(self, timeout_s: float) -> None:
        """Sends the stop signal, and kills the process group after the grace period.

        `timeout_s` caps the grace period. Later calls only change that cap."""
        now = self._loop.time()
        is_first_call = self._grace_deadline is None
        if self._grace_deadline is None:
            self._stopped_at = now
            self._grace_deadline = now + self.spec.grace_s

        self._stop_deadline = now + timeout_s
        if not self.run.stop_requested:
            self.run.stop_requested = self.stopping = True
            self._write_run_file()
        self._cancel_timers("start")
        self._watchdog.stop()
        if self._failure or self._killed:
            return

        self._schedule_kill(now)
        if is_first_call:
            logger.debug("daemon %s: stopping process %s", self.run.daemon, self.pid)
            # SIGCONT lets a suspended process handle the stop signal.
            for signum in (stop_signal(self.spec), signal.SIGCONT):
                self._signal_all(signum)

    def _schedule_kill(self, now: float) -> None:
        """Schedules SIGKILL, and sends the daemon its remaining time if the deadline has changed."""
        assert self._grace_deadline is not None
        kill_at = min(self._grace_deadline, self._stop_deadline)
        if self._kill_at is None or abs(kill_at - self._kill_at) >= STOP_TIME_STEP_S:
            self._kill_at = kill_at
            self._controls.send(Shutdown(round(max(0.0, kill_at - now) * 1000)))
            self._set_timer("kill", kill_at, self._kill)

    def send_control(self, control: DaemonControl) -> None:
        """Sends a control message to the daemon. Ignores Shutdown, which only `stop` sends."""
        if not isinstance(control, Shutdown):
            self._controls.send(limit_grace(control, self.spec))

    def poll_log(self) -> bool:
        """Reads new output. Returns True when there was some."""
        has_output = self.log.poll()
        if self.log.failure:
            self._report_failure(self.log.failure)
            self.log.failure = ""
        return has_output

    def detach(self) -> None:
        """Stops supervising the process and leaves it running. Its saved state lets the next agent process take it over."""
        self._closed = True
        self._close()

    # --- start

    def _open_notify_socket(self) -> None:
        name = self._env.get("NOTIFY_SOCKET")
        if name is None or readiness_of(self.spec) == "none":
            return
        uids = {0, os.geteuid()}
        user = user_of(self.spec)
        if user is not None:
            uids.add(user.pw_uid)
        self.notify_socket = NotifySocket(name, uids, self._on_notification)

    def _supervise(self, running_s: float = 0.0) -> None:
        """Starts watching for the process to become ready and to exit. `running_s` is the uptime of an adopted process."""
        for fd in self._pidfds():
            self._loop.add_reader(fd, self._on_process_end, fd)
        if self.run.ready or readiness_of(self.spec) != "sd_notify":
            self._set_ready(running_s)
            return
        self._publish_start("starting", running_s)
        min_timeout_s = ADOPTED_START_TIMEOUT_S if self.adopted else 0.0
        self._start_deadline = self._loop.time() + max(min_timeout_s, self.spec.start_timeout_s - running_s)
        self._set_timer("start", self._start_deadline, self._on_start_timeout)

    def _publish_start(self, signal: Literal["starting", "started"], running_s: float) -> None:
        running_ms = round(running_s * 1000)
        reason = adoption_reason(running_ms)
        grace_ms = round(self.spec.grace_s * 1000)
        event = DaemonLifecycle(
            self.run.daemon, signal, reason=reason, grace_ms=grace_ms, running_ms=running_ms
        )
        self._publish(event)

    def _set_ready(self, running_s: float = 0.0) -> None:
        if not self.run.ready:
            self.run.ready = True
            self._write_run_file()
        self._cancel_timers("start")
        self._publish_start("started", running_s)
        self._health.start()
        if readiness_of(self.spec) != "none":
            self._watchdog.start()
        self._start_health_check()

    def _start_health_check(self) -> None:
        """Starts the spec's health check, replacing any running check."""
        if self._health_check is not None:
            self._health_check.cancel()
            self._health_check = None
        if self.spec.health is not None:
            env = hook_environment(self._env, self.pid)
            self._health_check = self._loop.create_task(run_checks(self.spec, env, self._on_check_result))

    def _on_start_timeout(self) -> None:
        self._fail(f"not ready: no READY=1 within {self.spec.start_timeout_s:g} s", signal.SIGKILL)

    # --- notifications and health

    def _on_notification(self, notification: Notification) -> None:
        if self._closed:
            return
        if self.run.leader is None:
            self._early_notifications.append(notification)
            return

        if notification.status is not None:
            self.status = notification.status
        if notification.main_pid is not None:
            self._set_main_process(notification.main_pid)
        if notification.error_number is not None:
            self._error_number = notification.error_number

        self._update_watchdog(notification)
        if notification.stopping:
            self.stopping = True
            self._watchdog.stop()
        if notification.extend_s is not None:
            self._extend_timeout(notification.extend_s)

        self._update_health(notification)
        self.code_changed |= notification.code_changed
        if notification.snapshot is not None:
            self._on_snapshot_report(notification.snapshot)
        if notification.ready and not self.run.ready and not self._failure:
            self._set_ready()
        self._health.publish()

    def _update_watchdog(self, notification: Notification) -> None:
        if notification.watchdog:
            self._watchdog.feed()
        if notification.watchdog_s is not None:
            self.run.watchdog_s = notification.watchdog_s
            self._write_run_file()
            self._watchdog.set_period(notification.watchdog_s)
        if notification.watchdog_trigger and self.run.ready and not self.stopping:
            self._fail("watchdog: requested by the daemon itself", signal.SIGABRT)

    def _update_health(self, notification: Notification) -> None:
        if notification.health is not None:
            self._health.reported = notification.health
            self.health_known = True
        if notification.saturation is not None:
            self._health.saturation = notification.saturation

    def _on_snapshot_report(self, result: str) -> None:
        """Handles the daemon's X_QD_SNAPSHOT notification. A repeated error is reported only once."""
        self.has_snapshots = True
        if result not in (SNAPSHOT_SAVED, self._snapshot_result):
            self._report_failure(f"snapshot not saved, the previous one is kept: {result}")
        self._snapshot_result = result
        self._context.on_snapshot(self.run.daemon)

    def _extend_timeout(self, extension_s: float) -> None:
        """Extends the timeout of a start or stop in progress, as requested by EXTEND_TIMEOUT_USEC."""
        now = self._loop.time()
        if self._grace_deadline is not None:
            self._grace_deadline = max(self._grace_deadline, now + extension_s)
            if not self._killed:
                self._schedule_kill(now)
        elif self._start_deadline is not None and not self.run.ready:
            self._start_deadline = max(self._start_deadline, now + extension_s)
            self._set_timer("start", self._start_deadline, self._on_start_timeout)

    def _on_check_result(self, condition: Condition) -> None:
        self._health.check_result = condition
        self.health_known = True
        self._health.publish()

    def _on_watchdog_timeout(self, period_s: float) -> None:
        self._fail(f"watchdog: no message for {period_s:g} s", signal.SIGABRT)

    def _set_main_process(self, pid: int) -> None:
        """Handles a MAINPID= notification by treating `pid` as the daemon's main process, if it belongs to the daemon.

        A process belongs to the daemon if it has the daemon's session, process group, or run id in its environment.
        """
        leader = self.run.leader
        stat = stat_of(pid)
        if leader is None or pid == self.pid or stat is None:
            return
        if leader.pid not in (stat.session, stat.group) and run_id_of(pid) != self.run.id:
            logger.debug("daemon %s: ignoring MAINPID=%s of an unrelated process", self.run.daemon, pid)
            return

        main = identify(pid)
        fd = None if main is None else pidfd_of(main)
        if fd is None:
            return
        previous_fd = self._main_fd
        self._main_fd = fd
        if previous_fd is not None and previous_fd != self._leader_fd:
            self._loop.remove_reader(previous_fd)
            os.close(previous_fd)
        self.run.main = main
        self._write_run_file()
        self._loop.add_reader(fd, self._on_process_end, fd)

    # --- end

    def _fail(self, reason: str, signum: signal.Signals) -> None:
        """Terminates a hung or failed daemon with the signal. The exit is reported as a crash with `reason`."""
        if self._failure or self.run.stop_requested:
            return
        self._failure = reason
        self._cancel_timers("start")
        self._watchdog.stop()
        if self.run.ready:
            self._health.reported = (DaemonHealth.UNHEALTHY, reason)
            self._health.publish()
        if signum == signal.SIGKILL:
            self._kill()
            return
        self._signal_main(signum)
        self._signal_main(signal.SIGCONT)
        self._set_timer("kill", self._loop.time() + ABORT_TIMEOUT_S, self._kill)

    def _kill(self) -> None:
        logger.debug("daemon %s: sending SIGKILL", self.run.daemon)
        self._killed = True
        self._signal_all(signal.SIGKILL)
        self._set_timer("killed", self._loop.time() + KILL_TIMEOUT_S, self._on_kill_timeout)

    def _on_kill_timeout(self) -> None:
        self._report_failure(f"process {self.pid} is still running {KILL_TIMEOUT_S:g} s after SIGKILL")

    def _on_process_end(self, fd: int) -> None:
        """Handles the exit of the process whose pidfd is `fd`."""
        if self.notify_socket is not None:
            self.notify_socket.drain()
        # A MAINPID= among the last notifications may have replaced this process.
        if fd not in (self._main_fd, self._leader_fd):
            return

        end = poll_exit(fd, reap=False)
        if end is None:
            return
        self._loop.remove_reader(fd)
        if fd != self._main_fd:
            # Only the launcher exited. The process that MAINPID= named is still running.
            poll_exit(fd, reap=True)
        elif self._failure:
            self._context.run_in_background(self._diagnose_and_finish(fd, end))
        elif self._killed:
            self._finish(fd, end)
        elif self.run.stop_requested:
            self._context.run_in_background(self._wait_for_group(fd, end))
        elif end.status == 0 and self._is_early_exit:
            # A quick, successful exit may mean that the program forked into the background.
            self._context.run_in_background(self._kill_background_processes(fd, end))
        elif end.status == 0 and self.run.ready:
            self._finish(fd, end)
        else:
            self._context.run_in_background(self._diagnose_and_finish(fd, end))

    async def _wait_for_group(self, fd: int, end: ProcessEnd) -> None:
        """Waits until the rest of the process group exits or is killed. A wrapper shell may exit before its program."""
        groups = {process.pid for process in (self.run.leader, self.run.main) if process is not None}
        while not self._killed and not self._closed:
            # If the scan fails for lack of descriptors, assume that the group is still running.
            with log_and_ignore(logger, "scanning a process group", OSError):
                if not await asyncio.to_thread(is_any_group_running, groups):
                    break
            await asyncio.sleep(GROUP_CHECK_INTERVAL_S)
        if not self._closed:
            self._finish(fd, end)

    async def _kill_background_processes(self, fd: int, end: ProcessEnd) -> None:
        """Kills and reports the processes left by a program that forked into the background right after starting.

        Otherwise the next start would run a second instance beside them.
        """
        pids_by_run: dict[str, list[int]] = {}
        with log_and_ignore(logger, "searching for background processes", OSError):
            pids_by_run = await asyncio.to_thread(processes_of_run, {self.run.id})
        pids = [pid for pid in pids_by_run.get(self.run.id, ()) if pid != self.pid]
        names = dict.fromkeys(filter(None, map(name_of, pids)))
        kill_run(pids, self.run.id)
        if not self._closed:
            await self._diagnose_and_finish(fd, end, " and ".join(names))

    async def _diagnose_and_finish(self, fd: int, end: ProcessEnd, background: str = "") -> None:
        """Checks the daemon's command and disks for the cause of a crash, then publishes the exit.

        A check is skipped if its file system doesn't respond.
        """
        if self._closed:
            return
        self._signal_all(signal.SIGKILL)
        self._cancel_timers("start")
        self._watchdog.stop()
        hint = ""
        command = command_of(self.spec)
        cwd = self.spec.cwd
        if end.status and self._is_early_exit:
            with log_and_ignore(logger, "inspecting a failed command", OSError):
                hint = await call_on_path(cwd or command[0], lambda: failure_hint(command, self._env, cwd))
        full_disk = await self._context.find_full_disk(self.spec)
        if not self._closed:
            self._finish(fd, end, background, hint, full_disk)

    def _finish(
        self,
        fd: int,
        end: ProcessEnd,
        background: str = "",
        hint: str = "",
        full_disk: FullDisk | None = None,
    ) -> None:
        """Cleans up after the daemon has exited: kills its process group, closes its files, and publishes the exit."""
        self._signal_all(signal.SIGKILL)
        poll_exit(fd, reap=True)
        if self._leader_fd is not None and self._leader_fd != fd:
            release_process(self._loop, self._leader_fd)
            self._leader_fd = None
        if self._closed:
            return

        self._closed = True
        self.poll_log()
        circumstances = ExitContext(
            failure=self._failure,
            killed_after_s=self._loop.time() - self._stopped_at if self._killed else None,
            background=background,
            error_number=self._error_number,
            last_line=self.log.cause() if end != CLEAN_END or self._is_early_exit else "",
            hint=hint,
        )
        event = explain_exit(self.run, end, circumstances)
        event = with_full_disk(event, full_disk)
        logger.debug("daemon %s: %s", self.run.daemon, event.signal)
        self._close()
        self._remove_files()
        self._publish(event)
        self._context.on_exit(self.run.daemon)

    def _remove_files(self) -> None:
        path = self._context.run_file(self.run.daemon)
        write_later(path, path.unlink)
        self.log.release()
        if self.notify_socket is not None:
            self.notify_socket.close()

    def _close(self) -> None:
        for fd in self._pidfds():
            self._loop.remove_reader(fd)
            os.close(fd)
        self._leader_fd = self._main_fd = None
        self._cancel_timers(*self._timers)
        self._watchdog.stop()
        if self._health_check is not None:
            self._health_check.cancel()
        self._controls.close()
        self._health.close()
        self.log.release()
        if self.notify_socket is not None:
            self.notify_socket.close()

    # --- helpers

    def _pidfds(self) -> set[int]:
        return {fd for fd in (self._leader_fd, self._main_fd) if fd is not None}

    def _publish(self, event: DaemonLifecycle) -> None:
        """Publishes an event. A change in the daemon's reported health is first saved for the next agent process."""
        if event.signal == "health" and event.health is not None:
            reported = self._health.reported
            if reported != (self.run.health, self.run.reason) and not self._failure:
                self.run.health, self.run.reason = reported
                self._write_run_file()
        self._context.on_event(event)

    def _report_failure(self, reason: str) -> None:
        self._context.on_failure(self.run.daemon, reason)

    def _write_run_file(self) -> None:
        def on_error(error: OSError) -> None:
            self._report_failure(
                f"the list of running daemons could not be saved: {error.strerror}; a restarted "
                f"agent may have to search for it"
            )

        path = self._context.run_file(self.run.daemon)
        write_later(path, self.run.writer(path), on_error)

    def _signal_main(self, signum: signal.Signals) -> bool:
        return self._main_fd is not None and signal_one(self._main_fd, signum)

    def _signal_all(self, signum: signal.Signals) -> None:
        """Signals the daemon's process group, and the MAINPID= process too if it is outside that group."""
        leader = self.run.leader
        main = self.run.main
        if leader is not None:
            signal_group(self._leader_fd, leader.pid, self.run.id, signum)
        stat = None if main is None else stat_of(main.pid)
        if main is None or stat is None or (leader is not None and stat.group == leader.pid):
            return
        if stat.group == main.pid:
            signal_group(self._main_fd, main.pid, self.run.id, signum)
        else:
            self._signal_main(signum)

    def _set_timer(self, name: str, at: float, callback: Callable[[], None]) -> None:
        self._cancel_timers(name)
        self._timers[name] = self._loop.call_at(at, callback)

    def _cancel_timers(self, *names: str) -> None:
        for name in names:
            timer = self._timers.pop(name, None)
            if timer is not None:
                timer.cancel()
