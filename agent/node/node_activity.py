"""Decides whether anything is happening on this node that its polls have to follow."""

import contextlib
import time
from collections.abc import Iterator

from agent.node.components import Components
from agent.system.clocks.steady_clock import CLOCK
from agent.system.files.inotify import ATTRIBUTES, MASK, FileWatcher
from agent.system.runtime import activity
from discovery.lifecycle import State


class NodeActivity:
    def __init__(self, components: Components) -> None:
        self._components = components
        self._stamp: object = None

    def has_occurred(self) -> bool:
        """Returns True during a problem, and if something has happened since the last call."""
        before = self._stamp
        self._stamp = (
            self._components.resources.context.events.total,
            self._components.gossip.swim.load_request_count,  # A quiet node reads some metrics less often.
            round(time.time() - time.monotonic()),  # This changes when the clock is set.
        )
        return activity.has_occurred() or self._stamp != before or self._has_problem()

    @contextlib.contextmanager
    def watching_config(self) -> Iterator[None]:
        """Ends the quiet at once when a setting, key or contact is edited, or an operator is removed from a file."""
        context = self._components.resources.context
        files = FileWatcher(MASK | ATTRIBUTES)

        def on_change() -> None:
            files.has_changed()
            activity.note()
            for folder in (
                context.home.config,
                *context.home.config.glob("*/"),
                context.home.mesh_dir(context.mesh),
            ):
                files.watch([str(folder)])

        on_change()
        with files.calling(on_change):
            yield

    def _has_problem(self) -> bool:
        """Returns True during a problem whose course only a poll or a push/pull can show."""
        components = self._components
        return bool(
            components.gossip.swim.local.state is not State.ALIVE
            or components.workload.chains.duplicates.problems()
            or components.network.federation.inventory.away()
            or CLOCK.error_ms()
        )
