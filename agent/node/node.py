"""A node from its start to its end: the only place that knows all parts of the agent.

The start goes in stages, each a module of this package: `base` opens files and sockets; `gossip`, `network`, `workload`
and `api` make the parts on top of that (`parts`); `launch` has them run. `subscriptions` says which part hears of which
news, and `part_failures` reports their errors. `goodbye` ends the node, and `part_stack` closes its parts in the
reverse order.
"""

from __future__ import annotations

import asyncio
import os
import sys
from functools import partial

from agent.core.settings.config import Settings
from agent.node.base import StartTimes, open_base
from agent.node.goodbye import say_goodbye
from agent.node.launch import launch
from agent.node.part_stack import PartStack
from agent.node.parts import Parts, make_parts
from agent.node.upkeep import status_line
from agent.process import build_id, signals
from agent.process.home import Home
from agent.process.sd_notify import ServiceManager
from agent.process.shutdown import Shutdown

_EXIT_OK, _EXIT_DEFECT = 0, 1


class Node:
    """One node. `await Node(settings, home).run()` is its whole life."""

    def __init__(self, settings: Settings, home: Home) -> None:
        self._settings = settings
        self._home = home
        self._times = StartTimes()
        self.life = Shutdown()
        self.parts: Parts | None = None
        """All parts, once the node is ready."""

    async def run(self) -> int:
        """Runs the node until something asks it to stop, and returns its exit status. LocalError when it can't start; then
        nothing is left behind. After a defect systemd starts it again, by the status."""
        manager = ServiceManager()
        async with PartStack() as stack:
            base = await open_base(self._settings, self._home, self.life, self._times, stack)
            parts = make_parts(base, stack)
            await launch(parts, stack)
            self.parts = parts
            if manager:
                base.tasks.keep_running(partial(manager.report_status, partial(status_line, parts)))
            ignored = signals.install_handlers(lambda number: self.life.request_stop("signal", number.name))
            manager.ready()
            base.tasks.of("upkeep").spawn(asyncio.to_thread(build_id.keep_code))

            end = await self.life.wait()
            if end.reason != "update":
                manager.stopping(f"leaving ({end.reason})")
            await say_goodbye(parts, end)
        if self.life.replacing:
            signals.restore_handlers(ignored)
            os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])
        return _EXIT_DEFECT if end.reason == "error" else _EXIT_OK
