"""Delivers control messages, such as a drain, to a daemon: as datagrams for the SDK, and through the spec's hooks.

The daemon binds the abstract socket in QD_CONTROL_SOCKET, and the agent sends one JSON object per datagram. There is no
connection to re-establish after either side restarts. A program without the SDK binds nothing and gets no datagrams.
The daemon never sends on this socket.
"""

import asyncio
import signal
import socket
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import KW_ONLY, dataclass

import msgspec

from agent.daemons.daemon_controls import (
    BackpressureOff,
    BackpressureOn,
    DaemonControl,
    DrainFinish,
    DrainStart,
)
from agent.programs.reconciler.actions import DispatchError
from agent.programs.supervisor.launch import run_command, signal_by_name
from agent.spec.spec_file import ControlHooks, DaemonSpec, Hook
from agent.system.runtime.sd_notify import abstract_address

HOOK_TIMEOUT_S = 30.0
QUEUE_MAX = 16
"""Maximum number of control messages queued for the hooks or the socket. The oldest are dropped beyond that."""
RETRY_INTERVAL_S = 0.1
RETRIES_MAX = 50


def hook_for(hooks: ControlHooks, control: DaemonControl) -> Hook | None:
    match control:
        case DrainStart():
            return hooks.drain_start
        case DrainFinish():
            return hooks.drain_finish
        case BackpressureOn():
            return hooks.backpressure_on
        case BackpressureOff():
            return hooks.backpressure_off
    return None


def limit_grace(control: DaemonControl, spec: DaemonSpec) -> DaemonControl:
    """Returns the control message, with a DrainStart's grace period capped at the daemon's `grace_s`.

    The daemon is stopped as soon as the drain starts, so it has only `grace_s` left, however long the drain may take.
    """
    if isinstance(control, DrainStart):
        return DrainStart(min(control.grace_period_ms, round(spec.grace_s * 1000)))
    return control


@dataclass(eq=False, repr=False)  # `env` contains secrets
class ControlSender:
    """Sends control messages, such as the start of a drain, to one daemon in order.

    The callback `pid` returns the id of the daemon's main process, and `send_signal` signals that process.
    """

    spec: DaemonSpec
    env: Mapping[str, str]
    address: str
    _: KW_ONLY
    pid: Callable[[], int]
    send_signal: Callable[[signal.Signals], bool]
    on_failure: Callable[[str], None]

    def __post_init__(self) -> None:
        self._hook_queue: deque[DaemonControl] = deque(maxlen=QUEUE_MAX)
        self._datagrams: deque[bytes] = deque(maxlen=QUEUE_MAX)
        self._hook_task: asyncio.Task[None] | None = None
        self._retry_timer: asyncio.TimerHandle | None = None
        self._retries = 0

    def send(self, control: DaemonControl) -> None:
        """Sends a control message to the daemon, or queues it behind unsent messages. Never blocks."""
        self._datagrams.append(msgspec.json.encode(control))
        if self._retry_timer is None:
            self._send_datagrams()
        if hook_for(self.spec.control, control) is not None:
            self._hook_queue.append(control)
            if self._hook_task is None:
                self._hook_task = asyncio.get_running_loop().create_task(self._run_hooks())

    def close(self) -> None:
        """Stops sending control messages to the daemon's socket.

        Hook commands are left to finish, because a drain stops the daemon as soon as its hooks have started.
        """
        if self._retry_timer is not None:
            self._retry_timer.cancel()

    def _send_datagrams(self) -> None:
        """Sends the queued datagrams. Retries for 5 s when the daemon's socket is full.

        Datagrams to a socket that no daemon has bound are dropped."""
        self._retry_timer = None
        try:
            sock = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        except OSError as error:
            self._retry(f"controls not sent: {error.strerror}")
            return

        with sock:
            while self._datagrams:
                try:
                    sock.sendto(self._datagrams[0], socket.MSG_DONTWAIT, abstract_address(self.address))
                except BlockingIOError:
                    if self._retry("controls not delivered: the daemon doesn't read its control socket"):
                        return
                except OSError:
                    # A daemon without the SDK doesn't bind the socket.
                    self._datagrams.clear()
                else:
                    self._datagrams.popleft()
                self._retries = 0

    def _retry(self, failure: str) -> bool:
        """Schedules another attempt to send the queued control messages, and returns True.

        After 5 s of failed attempts, drops the messages instead, reports the error text `failure`, and returns False.
        """
        self._retries += 1
        if self._retries <= RETRIES_MAX:
            self._retry_timer = asyncio.get_running_loop().call_later(RETRY_INTERVAL_S, self._send_datagrams)
            return True
        self._datagrams.clear()
        self._retries = 0
        self.on_failure(failure)
        return False

    async def _run_hooks(self) -> None:
        try:
            while self._hook_queue:
                control = self._hook_queue.popleft()
                hook = hook_for(self.spec.control, control)
                try:
                    await self._run_hook(control, hook)
                except (DispatchError, OSError) as error:
                    self.on_failure(f"{type(control).__name__} hook: {error}")
        finally:
            self._hook_task = None

    async def _run_hook(self, control: DaemonControl, hook: Hook | None) -> None:
        if hook is None:
            return
        if isinstance(hook, str):
            self.send_signal(signal_by_name(hook))
            return
        env = hook_environment(self.env, self.pid())
        if isinstance(control, DrainStart):
            env["QD_GRACE_MS"] = str(control.grace_period_ms)
        elif isinstance(control, BackpressureOn):
            env["QD_LEVEL"] = f"{control.level:g}"

        end, last_line = await run_command(hook, env, self.spec, HOOK_TIMEOUT_S)
        name = type(control).__name__
        if end is None:
            self.on_failure(f"{name} hook: not finished within {HOOK_TIMEOUT_S:g} s, killed")
        elif end.status != 0:
            detail = f": {last_line}" if last_line else ""
            self.on_failure(f"{name} hook: {end.describe()}{detail}")


def hook_environment(env: Mapping[str, str], pid: int) -> dict[str, str]:
    """Returns the daemon's environment for a hook or health check, without the variables meant for the main process."""
    main_only = ("QD_DAEMON_RUN", "QD_CONTROL_SOCKET", "WATCHDOG_USEC")
    return {**{name: value for name, value in env.items() if name not in main_only}, "QD_PID": str(pid)}
