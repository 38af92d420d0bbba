"""Runs a `MeshDaemon` in its own process: notifications to its supervisor, controls, snapshots, and a clean end.

READY=1, health and saturation are sent by sd_notify. Controls arrive at the socket that the agent names, and the
snapshot is kept in a file. Without an agent all three are left out, and the daemon just runs.
"""

from __future__ import annotations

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

from agent.core.daemon_health import DaemonHealth
from agent.daemons.daemon_api import SNAPSHOT_MAX_BYTES, MeshDaemon, condition_of, overrides
from agent.daemons.daemon_controls import DaemonControl, Shutdown
from agent.process.sd_notify import abstract_address
from agent.process.system.small_files import write_file

REPORT_INTERVAL_S = 0.5
REPEAT_INTERVAL_S = 15.0
"""Interval after which an unchanged report is sent again, for an agent that was restarted meanwhile."""
SNAPSHOT_INTERVAL_S = 10.0
SNAPSHOT_MARGIN_S = 1.0
"""Part of the grace period that is left for the snapshot after `process` had to be cancelled."""
SNAPSHOT_SAVED = "X_QD_SNAPSHOT=saved"
REASON_MAX = 200
CONTROL_MAX_BYTES = 4096
_CREDENTIALS = struct.Struct("3i")
_controls = msgspec.json.Decoder(DaemonControl)


class DaemonRunner:
    """Runs one daemon to its end. `code_changed` returns True once the daemon's files on disk are newer."""

    def __init__(self, daemon: MeshDaemon, code_changed: Callable[[], bool] = lambda: False) -> None:
        self.system_exit: SystemExit | None = None
        """The `sys.exit` that `process` has called. To be raised again after `run`."""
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
        """Notification line about the snapshots; empty for a daemon that has none."""
        if self._snapshot_file is not None and overrides(daemon, "snapshot"):
            self._snapshot_report = SNAPSHOT_SAVED
        self._process: asyncio.Task[int] | None = None
        self._shutdown = False
        self._control_socket: socket.socket | None = None
        self._cancel_timer: asyncio.TimerHandle | None = None

    async def run(self) -> int:
        """Restores the snapshot, runs `process`, and returns the exit status: 0, or 1 after an exception."""
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self._terminate)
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
        """Runs `process` and returns the exit status. Keeps a `sys.exit` for the caller of `run`.

        Otherwise the exception would end the event loop before the snapshot is saved."""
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
            return 0 if self._shutdown else 1
        return self._process.result()

    def _terminate(self) -> None:
        """Handles a signal to end. A Shutdown that was sent before the signal counts, with its grace period."""
        if self._control_socket is not None:
            while self._receive_control(self._control_socket):
                pass
        if not self._shutdown:
            self._handle_control(Shutdown(self._grace_ms))

    def _handle_control(self, control: DaemonControl) -> None:
        """Passes a control to the daemon; an exception in `on_control` is printed, and the daemon runs on.

        A second Shutdown only changes the time that is left: an agent that ends itself gives less."""
        if isinstance(control, Shutdown):
            if self._shutdown:
                self._schedule_cancel(control)
                return
            self._shutdown = True
        try:
            self._daemon.on_control(control)
        except Exception:
            traceback.print_exc()
        if isinstance(control, Shutdown):
            self._schedule_cancel(control)

    def _schedule_cancel(self, shutdown: Shutdown) -> None:
        """Cancels `process` shortly before the grace period ends; at once in a daemon without `on_control`."""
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
        """Sends lines to the supervisor without waiting. A supervisor that doesn't listen is no error."""
        if self._notify_address:
            with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
                sock.sendto("\n".join(lines).encode(), socket.MSG_DONTWAIT, self._notify_address)

    async def _report_forever(self) -> None:
        """Sends health and saturation when they change, feeds the watchdog, and saves snapshots."""
        loop = asyncio.get_running_loop()
        interval_s = min(REPORT_INTERVAL_S, self._watchdog_s / 2) if self._watchdog_s else REPORT_INTERVAL_S
        reported_at = saved_at = loop.time()
        while True:
            report = self._report()
            now = loop.time()
            if report != self._last_report or now - reported_at >= REPEAT_INTERVAL_S:
                self._last_report, reported_at = report, now
                self._notify("READY=1", report, self._snapshot_report)
            if self._watchdog_s:
                self._notify("WATCHDOG=1")
            if now - saved_at >= SNAPSHOT_INTERVAL_S:
                saved_at = now
                self._save_snapshot()
            await asyncio.sleep(interval_s)

    def _report(self) -> str:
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
        lines = [f"X_QD_HEALTH={health.value}" + (f":{' '.join(reason.split())}" if reason else "")]
        if saturation is not None:
            lines.append(f"X_QD_SATURATION={saturation:.3f}")
        if self._code_changed():
            lines.append("X_QD_CODE_CHANGED=1")
        return "\n".join(lines)

    @contextlib.contextmanager
    def _bind_control_socket(self) -> Iterator[None]:
        """Receives controls inside the `with` block, where the environment names a control socket."""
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
        """Handles one datagram; returns False when none waits.

        Ignores datagrams of other users (but root), and those that are no control."""
        try:
            data, ancillary, flags, _ = sock.recvmsg(CONTROL_MAX_BYTES, socket.CMSG_SPACE(_CREDENTIALS.size))
        except OSError:
            return False
        uid = next(
            (_CREDENTIALS.unpack_from(v)[1] for _, k, v in ancillary if k == socket.SCM_CREDENTIALS), -1
        )
        if uid in (0, os.geteuid()) and not flags & socket.MSG_TRUNC:
            try:
                self._handle_control(_controls.decode(data))
            except msgspec.MsgspecError:
                pass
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
        """Writes the snapshot if it has changed, and tells the agent. An error is printed, and the file of before stays."""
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
