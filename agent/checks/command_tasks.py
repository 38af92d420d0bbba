"""Starts a task for each due command check, and cancels the runs that a spec change has made obsolete."""

import asyncio
import time
from collections.abc import Callable, Iterable
from functools import partial

from agent.checks.check_node import CheckNode
from agent.checks.command_runner import CommandRunner
from agent.checks.own_commands import Outcome
from agent.protocol.lists.checks import UNKNOWN
from agent.spec.spec_file import CheckSpec
from agent.system.runtime.tasks import Tasks

AGENT_ERROR = Outcome(UNKNOWN, "an error in the agent; see `qd failures`")


class CommandTasks:
    def __init__(self, node: CheckNode, tasks: Tasks, on_finished: Callable[[], None]) -> None:
        self._node = node
        self._tasks = tasks
        self._on_finished = on_finished
        self._runner = CommandRunner()
        self._running: dict[str, asyncio.Task[Outcome]] = {}

    def update(self, due: Iterable[CheckSpec]) -> None:
        assert self._node.commands is not None
        for name in self._node.commands.obsolete_runs():
            self._running[name].cancel()
        for check in due:
            task = self._tasks.spawn(self._runner.run(check))
            task.add_done_callback(partial(self._finish, check))
            self._running[check.name] = task

    def _finish(self, check: CheckSpec, task: asyncio.Task[Outcome]) -> None:
        del self._running[check.name]
        if task.cancelled():
            outcome = None
        else:
            outcome = AGENT_ERROR if task.exception() else task.result()
        self._node.finish_command(check, outcome, time.monotonic())
        self._on_finished()
