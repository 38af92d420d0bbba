"""The `$` key: prompts for a shell command, and runs it on the selected hosts, in parallel or in batches."""

import shlex
from collections.abc import Sequence
from functools import partial

from agent.protocol.restrictions import READ_ONLY, Effect, refusal_reason
from agent.views.fleet.node_row import NodeRow
from tui.console.context import ConsoleContext
from tui.console.messages import OpenView
from tui.console.ops.flow import OpFlow
from tui.console.prompt import Prompt
lazy from tui.console.dialogs.base import Command
lazy from tui.console.ops.command_runner import CommandRunner
lazy from tui.console.ops.job_ops import confirm_new_job
lazy from tui.ops.prepare import CommandOperation


class RunOps:
    """Prompts for shell commands to run on hosts, and keeps their history. Only one command runs at a time."""

    def __init__(self, ctx: ConsoleContext) -> None:
        self.ctx = ctx
        self._history: list[str] = []
        self._runner: CommandRunner | None = None

    @property
    def is_running(self) -> bool:
        return self._runner is not None and not self._runner.run.is_finished

    def stop(self) -> None:
        if self._runner is not None:
            self._runner.stop()

    def ask(self, flow: OpFlow) -> None:
        """Opens the prompt for a command on the selected hosts."""
        hosts = flow.view.chosen_nodes()
        if not hosts:
            self.ctx.show_status("run: put the cursor on a host", "error")
            return
        flow.overlays.open_prompt(Prompt("$ ", partial(self._confirm, flow, hosts), self._history))

    def _confirm(self, flow: OpFlow, hosts: Sequence[NodeRow], command: str) -> None:
        ctx = self.ctx
        if not command.strip():
            return
        # Refusing before the prompt would turn the letters of the command into console keys.
        if self.is_running:
            ctx.post(OpenView("output"))
            ctx.show_status(
                f"not sent: this command is still running; {ctx.key_of('stop_command')} stops it", "error"
            )
            return
        accepting = flow.without_read_only(hosts)
        if not accepting:
            ctx.show_status(refusal_reason(hosts[0].name, READ_ONLY, Effect.RUN_PROGRAMS), "error")
            return
        argv = ["sh", "-c", command]
        confirm_rolling = partial(confirm_new_job, flow.with_verb("job"), "run", hosts, {"argv": argv})
        if ctx.options.visiting:  # a console over ssh can send jobs, but has no `qd run`
            confirm_rolling()
            return
        operation = CommandOperation("run", [row.id for row in accepting], shlex.join(argv))
        flow.confirm_operation(
            accepting,
            lambda: operation,
            lambda _prepared, _deadline_ms, _reason: self._start(command, accepting),
            alternatives=[Command("r", "as a rolling job", confirm_rolling)],
        )

    def _start(self, command: str, hosts: Sequence[NodeRow]) -> None:
        if self._runner is not None:
            self._runner.entry.seen = True  # only the latest run stays below the view
        self._runner = CommandRunner(self.ctx, command, hosts)
        self.ctx.command_run = self._runner.run
        self.ctx.post(OpenView("output"))
