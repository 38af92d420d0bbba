"""Decides whether anything is happening on this node that its polls have to follow."""

from __future__ import annotations

import time

from agent.node.components import Components
from agent.system.clocks.steady_clock import CLOCK
from agent.system.files.inotify import ATTRIBUTES, MASK, FileWatcher
from agent.system.runtime import activity
from discovery.lifecycle import State


class NodeActivity:
    def __init__(self, components: Components) -> None:
        self._components = components
        self._config_files = FileWatcher(MASK | ATTRIBUTES)
        self._stamp: object = None

    def has_occurred(self) -> bool:
        """Returns True during a problem, and if something has happened since the last call."""
        before = self._stamp
        self._stamp = (
            self._components.resources.context.events.total,
            self._components.gossip.swim.load_request_count,  # A quiet node reads some metrics less often.
            round(time.time() - time.monotonic()),  # This changes when the clock is set.
        )
        if activity.has_occurred() or self._stamp != before:
            self._watch_config()
            return True
        return self._has_problem()

    def _watch_config(self) -> None:
        """Makes an edit of this node's settings, keys, operators or contacts count as activity."""
        context = self._components.resources.context
        self._config_files.has_changed()  # A full queue would report no further activity.
        for folder in (
            context.home.config,
            *context.home.config.glob("*/"),
            context.home.mesh_dir(context.mesh),
        ):
            self._config_files.watch([str(folder)])

    def _has_problem(self) -> bool:
        """Returns True during a problem whose course only a poll or a push/pull can show."""
        components = self._components
        return bool(
            components.gossip.swim.local.state is not State.ALIVE
            or components.workload.chains.duplicates.problems()
            or components.network.federation.inventory.away()
            or CLOCK.error_ms()
        )
