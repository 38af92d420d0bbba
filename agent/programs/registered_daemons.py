"""Daemons that run in the engine's own process. `EngineRuntime.register_daemon` is the entry point."""

import logging
from collections.abc import Callable, Iterable
from typing import Protocol

from agent.daemons.daemon_api import condition_of
from agent.daemons.daemon_controls import DaemonControl, Shutdown
from agent.programs.executor import ActionDispatcher
from agent.programs.loop import MeshLoop
from agent.programs.reconciler.actions import Action, StartDaemon, StopDaemon
from agent.programs.reconciler.inputs import DaemonLifecycle, Event, Id
from agent.protocol.daemon_health import DaemonHealth

logger = logging.getLogger(__name__)

PROBE_NAME = "registered daemons"
REASON_MAX_CHARS = 200


class InProcessDaemon(Protocol):
    """A `MeshDaemon`, or any object with a name. `health`, `saturation`, `on_control` and `start` are optional."""

    name: str


class DaemonHandle:
    """The interface for reporting the starts and exits of an in-process daemon to the engine.

    The code that runs the daemon must call these methods from the event loop's thread.
    """

    def __init__(
        self, daemon: InProcessDaemon, publish: Callable[[Event], None], unregister: Callable[[], object]
    ) -> None:
        self.daemon = daemon
        self.name = daemon.name
        self.running = False
        self.condition: tuple[DaemonHealth, str] | None = None
        """The last reported health, with its reason. None until the first poll."""
        self.saturation: float | None = None
        self.failure = ""
        """The last exception from `on_control`; empty if there was none."""
        self._publish = publish
        self._unregister = unregister
        self._closed = False

    def started(self, grace_ms: int | None = None) -> None:
        """Reports a start. `grace_ms` is the time that the daemon gets to stop."""
        if self._closed:
            return
        self.running = True
        self.condition = None
        self.saturation = None
        self._publish(DaemonLifecycle(self.name, "started", grace_ms=grace_ms))

    def exited(self, reason: str = "") -> None:
        """Reports a clean exit. An unrequested exit right after the start counts as a crash."""
        self._report_exit(DaemonLifecycle(self.name, "exited_cleanly", reason=reason))

    def crashed(self, reason: str) -> None:
        """Reports a crash, which counts towards restart backoff."""
        self._report_exit(DaemonLifecycle(self.name, "crashed", reason=reason))

    def _report_exit(self, event: DaemonLifecycle) -> None:
        self.running = False
        if not self._closed:
            self._publish(event)

    def close(self) -> None:
        """Unregisters the daemon, which never counts as a crash.

        Later calls on this handle are ignored, because another daemon may have taken the name.
        """
        if self._closed:
            return
        if self.running:
            self._report_exit(DaemonLifecycle(self.name, "released"))
        self._closed = True
        self._unregister()

    def tell(self, control: DaemonControl) -> None:
        """Passes a control message, such as Shutdown, to the daemon's `on_control` if the daemon is running.

        An exception from the daemon is logged and stored in `failure`.
        """
        on_control = getattr(self.daemon, "on_control", None)
        if on_control is None or not self.running:
            return
        try:
            on_control(control)
        except (Exception, SystemExit) as error:
            self.failure = _describe(error)
            logger.warning("daemon %s failed to handle %s: %s", self.name, control, self.failure)

    def poll(self) -> None:
        """Publishes changes of health and saturation. A daemon that raises an exception is unhealthy."""
        if not self.running:
            return
        daemon = self.daemon
        try:
            condition = condition_of(daemon.health() if hasattr(daemon, "health") else DaemonHealth.HEALTHY)
            saturation = daemon.saturation() if hasattr(daemon, "saturation") else None
            if saturation is not None:
                saturation = min(1.0, max(0.0, float(saturation)))
        except (Exception, SystemExit) as error:
            condition = (DaemonHealth.UNHEALTHY, _describe(error))
            saturation = None
        if condition != self.condition:
            self.condition = condition
            health, reason = condition
            self._publish(DaemonLifecycle(self.name, "health", health, reason))
        if saturation != self.saturation:
            self.saturation = saturation
            self._publish(DaemonLifecycle(self.name, "saturation", saturation=saturation))


class DaemonRegistry:
    """The in-process daemons of one engine. Wraps the engine's dispatcher, to pass start and stop actions to them."""

    def __init__(self, loop: MeshLoop, dispatcher: ActionDispatcher) -> None:
        self._loop = loop
        self._dispatcher = dispatcher
        self._handles: dict[Id, DaemonHandle] = {}

    def register(self, daemon: InProcessDaemon) -> DaemonHandle:
        """Adds a running daemon. Raises ValueError if its name is empty or taken."""
        name = daemon.name
        if not name:
            raise ValueError("a daemon needs a name")
        if name in self._handles:
            raise ValueError(f"daemon {name} is registered already")
        handle = DaemonHandle(daemon, self._loop.publish_nowait, lambda: self._handles.pop(name))
        self._handles[name] = handle
        self._loop.install_event_probe(PROBE_NAME, self._poll)
        handle.started()
        return handle

    def broadcast(self, control: DaemonControl) -> None:
        """Passes a control message, such as the start of a drain, to every running daemon."""
        for handle in tuple(self._handles.values()):
            handle.tell(control)

    async def dispatch(self, action: Action) -> None:
        """Starts or stops a registered daemon. Then passes the action, of any kind, to the wrapped dispatcher."""
        if isinstance(action, StopDaemon) and action.daemon in self._handles:
            grace_ms = max(0, action.deadline_ms - self._loop.now_ms())
            self._handles[action.daemon].tell(Shutdown(grace_ms))
        elif isinstance(action, StartDaemon) and action.daemon in self._handles:
            daemon = self._handles[action.daemon].daemon
            if hasattr(daemon, "start"):
                daemon.start()
        await self._dispatcher.dispatch(action)

    def _poll(self) -> Iterable[Event]:
        # The handles queue their events. One returned here could overtake a queued `started`, which resets the health.
        for handle in tuple(self._handles.values()):
            handle.poll()
        return ()


def _describe(error: BaseException) -> str:
    return f"{type(error).__name__}: {error}"[:REASON_MAX_CHARS]
