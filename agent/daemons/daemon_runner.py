"""Runs a `MeshDaemon` inside the daemon's process, and communicates with the supervisor.

Readiness, health and saturation are sent with sd_notify. Control messages arrive on a socket that the agent specifies,
and the snapshot is stored in a file. Without an agent, the daemon runs without these three features.
"""

import asyncio
import contextlib
import os
import signal
import socket
import struct
import sys
import traceback
from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec

from agent.daemons.daemon_api import SNAPSHOT_MAX_BYTES, MeshDaemon, condition_of, overrides
from agent.daemons.daemon_controls import DaemonControl, Shutdown
from agent.protocol.daemon_health import DaemonHealth
from agent.system.files.small_files import write_file
from agent.system.runtime.sd_notify import abstract_address

REPORT_INTERVAL_S = 0.5
REPEAT_INTERVAL_S = 15.0
"""Interval at which an unchanged health report is resent, in case the agent has restarted."""
SNAPSHOT_INTERVAL_S = 10.0
SNAPSHOT_MARGIN_S = 1.0
"""Time at the end of the grace period that is reserved for saving the snapshot after `process` is cancelled."""
SNAPSHOT_SAVED = "X_QD_SNAPSHOT=saved"
REASON_MAX = 200
CONTROL_MAX_BYTES = 4096
_CREDENTIALS = struct.Struct("3i")
_control_decoder = msgspec.json.Decoder(DaemonControl)


class DaemonRunner:
    """Runs one daemon until it exits. `code_changed` returns True if the daemon's source files have changed."""

    def __init__(self, daemon: MeshDaemon, code_changed: Callable[[], bool] = lambda: False) -> None:
        self.system_exit: SystemExit | None = None
        """The SystemExit that the daemon raised, if any. The caller should re-raise it after `run`."""
        self._daemon = daemon
        self._code_changed = code_changed
        self._notify_address = abstract_address(os.environ.get("NOTIFY_SOCKET", ""))
        self._control_address = abstract_address(os.environ.get("QD_CONTROL_SOCKET", ""))
        self._snapshot_file = Path(os.environ["QD_SNAPSHOT"]) if os.environ.get("QD_SNAPSHOT") else None
        self._grace_ms = int(os.environ.get("QD_GRACE_MS", "30000"))
        self._watchdog_s = int(os.environ.get("WATCHDOG_USEC", "0")) / 1e6
        self._last_report = ""
        self._health_error: type[Exception] | None = None
        self._last_snapshot: bytes | None = None
        self._snapshot_report = ""
        """The sd_notify line with the result of the last snapshot. Empty if the daemon takes no snapshots."""
        if self._snapshot_file is not None and overrides(daemon, "snapshot"):
            self._snapshot_report = SNAPSHOT_SAVED
        self._process: asyncio.Task[int] | None = None
        self._is_shutting_down = False
        self._control_socket: socket.socket | None = None
        self._cancel_timer: asyncio.TimerHandle | None = None

    async def run(self) -> int:
        """Restores the snapshot, runs `process`, and returns the exit status: 0, or 1 after an exception."""
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self._handle_stop_signal)
        try:
            self._restore_snapshot()
            with self._bind_control_socket():
                self._process = loop.create_task(self._run_process(), name=self._daemon.name)
                reports = loop.create_task(self._report_forever())
                self._notify("READY=1", self._snapshot_report)
                try:
                    status = await self._wait_for_process()
                    self._notify("STOPPING=1")
                    if status == 0:
                        self._save_snapshot()
                finally:
                    reports.cancel()
                return status
        except Exception:
            traceback.print_exc()
            return 1
        finally:
            # Otherwise Python prints an error if SIGTERM comes after the event loop has closed its wake-up socket.
            signal.set_wakeup_fd(-1)

    async def _run_process(self) -> int:
        """Runs the daemon's `process` and returns the exit status.

        A SystemExit is stored in `system_exit`, because it would otherwise stop the event loop before the snapshot is
        saved.
        """
        try:
            await self._daemon.process()
        except SystemExit as error:
            self.system_exit = error
            return 0 if error.code in (None, 0) else 1
        return 0

    async def _wait_for_process(self) -> int:
        assert self._process is not None
        await asyncio.wait([self._process])
        if self._process.cancelled():
            return 0 if self._is_shutting_down else 1
        return self._process.result()

    def _handle_stop_signal(self) -> None:
        """Shuts the daemon down after SIGTERM or SIGINT."""
        # Handle queued messages first, so that the grace period of an earlier Shutdown applies.
        if self._control_socket is not None:
            while self._receive_control(self._control_socket):
                pass
        if not self._is_shutting_down:
            self._handle_control(Shutdown(self._grace_ms))

    def _handle_control(self, control: DaemonControl) -> None:
        """Passes a control message to the daemon. An exception in `on_control` is printed and otherwise ignored.

        A second Shutdown only changes the grace period, which the agent shortens when the agent itself is stopping.
        """
        if isinstance(control, Shutdown):
            if self._is_shutting_down:
                self._schedule_cancel(control)
                return
            self._is_shutting_down = True
        try:
            self._daemon.on_control(control)
        except Exception:
            traceback.print_exc()
        if isinstance(control, Shutdown):
            self._schedule_cancel(control)

    def _schedule_cancel(self, shutdown: Shutdown) -> None:
        """Cancels `process` shortly before the grace period ends, or immediately if the daemon has no `on_control`."""
        if self._process is None:
            return
        if self._cancel_timer is not None:
            self._cancel_timer.cancel()
        grace_s = shutdown.grace_period_ms / 1000
        delay_s = 0.0
        if overrides(self._daemon, "on_control"):
            delay_s = max(grace_s - SNAPSHOT_MARGIN_S, grace_s / 2)
        self._cancel_timer = asyncio.get_running_loop().call_later(delay_s, self._process.cancel)

    def _notify(self, *lines: str) -> None:
        """Sends an sd_notify message without blocking. Errors are ignored, as the supervisor may not be listening."""
        if self._notify_address:
            with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
                sock.sendto("\n".join(lines).encode(), socket.MSG_DONTWAIT, self._notify_address)

    async def _report_forever(self) -> None:
        """Periodically sends the daemon's health, load and watchdog pings to its supervisor, and saves its state."""
        loop = asyncio.get_running_loop()
        interval_s = min(REPORT_INTERVAL_S, self._watchdog_s / 2) if self._watchdog_s else REPORT_INTERVAL_S
        reported_at = saved_at = loop.time()
        while True:
            report = self._build_report()
            now = loop.time()
            if report != self._last_report or now - reported_at >= REPEAT_INTERVAL_S:
                self._last_report = report
                reported_at = now
                self._notify("READY=1", report, self._snapshot_report)
            if self._watchdog_s:
                self._notify("WATCHDOG=1")
            if now - saved_at >= SNAPSHOT_INTERVAL_S:
                saved_at = now
                self._save_snapshot()
            await asyncio.sleep(interval_s)

    def _build_report(self) -> str:
        """Returns the notification lines about health, saturation and changed code."""
        try:
            health, reason = condition_of(self._daemon.health())
            saturation = self._daemon.saturation()
        except Exception as error:
            health = DaemonHealth.UNHEALTHY
            reason = f"{type(error).__name__}: {error}"
            saturation = None
            # Health is polled constantly, so a lasting error is printed only once.
            if type(error) is not self._health_error:
                traceback.print_exc()
            self._health_error = type(error)
        else:
            self._health_error = None

        health_line = f"X_QD_HEALTH={health.value}"
        if reason:
            health_line += f":{' '.join(reason.split())}"
        lines = [health_line]
        if saturation is not None:
            lines.append(f"X_QD_SATURATION={saturation:.3f}")
        if self._code_changed():
            lines.append("X_QD_CODE_CHANGED=1")
        return "\n".join(lines)

    @contextlib.contextmanager
    def _bind_control_socket(self) -> Iterator[None]:
        """Receives control messages for the duration of the `with` block, if QD_CONTROL_SOCKET is set."""
        if not self._control_address:
            yield
            return
        loop = asyncio.get_running_loop()
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sock:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
            try:
                sock.bind(self._control_address)
            except OSError as error:
                print(f"can't open the control socket: {error.strerror}", file=sys.stderr)
                yield
                return
            self._control_socket = sock
            loop.add_reader(sock, self._receive_control, sock)
            try:
                yield
            finally:
                self._control_socket = None
                loop.remove_reader(sock)

    def _receive_control(self, sock: socket.socket) -> bool:
        """Handles one datagram from the control socket. Returns False if none was queued.

        Ignores malformed datagrams, and senders other than root and this process's user.
        """
        try:
            data, ancillary, flags, _ = sock.recvmsg(CONTROL_MAX_BYTES, socket.CMSG_SPACE(_CREDENTIALS.size))
        except OSError:
            return False

        sender_uid = None
        for _level, kind, credentials in ancillary:
            if kind == socket.SCM_CREDENTIALS:
                _pid, sender_uid, _gid = _CREDENTIALS.unpack_from(credentials)
                break
        is_trusted = sender_uid in (0, os.geteuid())
        if is_trusted and not flags & socket.MSG_TRUNC:
            with contextlib.suppress(msgspec.MsgspecError):
                self._handle_control(_control_decoder.decode(data))
        return True

    def _restore_snapshot(self) -> None:
        if self._snapshot_file is None:
            return
        try:
            state = self._snapshot_file.read_bytes()
        except FileNotFoundError:
            return
        self._last_snapshot = state
        self._daemon.restore(state)

    def _save_snapshot(self) -> None:
        """Writes the snapshot if it has changed, and notifies the agent. After an error, the previous file remains."""
        if self._snapshot_file is None:
            return
        try:
            state = self._daemon.snapshot()
            if state and state != self._last_snapshot:
                if len(state) > SNAPSHOT_MAX_BYTES:
                    raise ValueError(
                        f"{len(state):,} bytes exceed the limit of {SNAPSHOT_MAX_BYTES:,}; make it smaller"
                    )
                write_file(self._snapshot_file, state, durable=True)
                self._last_snapshot = state
                self._snapshot_report = SNAPSHOT_SAVED
                self._notify(self._snapshot_report)
        except Exception as error:
            reason = " ".join(f"{type(error).__name__}: {error}".split())[:REASON_MAX]
            print(f"snapshot not saved: {reason}", file=sys.stderr)
            self._snapshot_report = f"X_QD_SNAPSHOT={reason}"
            self._notify(self._snapshot_report)
