"""Runs a shell command on several hosts in parallel, as `qd run` does, and collects its output."""

import asyncio
import logging
from collections.abc import Sequence
from functools import partial

from agent.protocol.api.commands import ExecItem
from agent.views.fleet.node_row import NodeRow
from discovery.error_log import log_error
from discovery.errors import LocalError, QuarterdeckError
from discovery.wording import some_names
from tui.client.client import Client
from tui.console.context import ConsoleContext
from tui.keys.signers import Signer
from tui.model.ops.command_run import STREAMS, CommandRun, HostRun
from tui.ops.exec_many import MAX_CONCURRENT_STARTS, ExecResult, exec_on, exec_on_all
from tui.ops.sender import Target

logger = logging.getLogger(__name__)

PARALLEL_HOSTS_MAX = 64
OUTPUT_BYTES_PER_S = 500_000
"""Limits all hosts together, so that endless output can't make the console unresponsive."""


class CommandRunner:
    """Runs one shell command on several hosts, starting as soon as it is created.

    `stop` closes the output streams, which makes the agents terminate the command.
    """

    def __init__(self, ctx: ConsoleContext, command: str, nodes: Sequence[NodeRow]) -> None:
        self.ctx = ctx
        self.run = CommandRun(command, nodes)
        self._start_slots = asyncio.Semaphore(MAX_CONCURRENT_STARTS)
        self._output_lock = asyncio.Lock()
        names = some_names([host.node.name for host in self.run.hosts], 2)
        self.entry = ctx.add_sent_op("run", "", names, "running")
        self._task = asyncio.create_task(self._run_on_all())
        # A callback also runs if the task is cancelled before its first step.
        self._task.add_done_callback(lambda _: self._finish())

    def stop(self) -> None:
        self._task.cancel()

    async def _run_on_all(self) -> None:
        hosts = self.run.hosts
        logger.debug("running a command on %d hosts", len(hosts))
        try:
            if self.ctx.options.find_signer is None:
                raise LocalError("this console has no key to sign with")
            signer = await self.ctx.options.find_signer()
        except QuarterdeckError as error:
            for host in hosts:
                host.finish("failed", "not sent", str(error), self.ctx.now())
            return
        await exec_on_all(
            len(hosts), partial(self._run_on_host, signer), PARALLEL_HOSTS_MAX, self._record_result
        )

    async def _run_on_host(self, signer: Signer, index: int) -> ExecResult:
        host = self.run.hosts[index]
        node = self.ctx.fleet.find(host.node.id) or host.node
        fields = {"argv": ["sh", "-c", self.run.command]}
        try:
            client = await self.ctx.session.connected.closest_to(node.mesh)
            if self.ctx.read_only:
                return {"result": "not sent", "reason": "read-only mode was switched on", "code": None}
            host.start(self.ctx.now())
            self.ctx.request_repaint()
            target = Target(node.id, node.name, node.mesh, node.state, node.fields, client)
            on_output = partial(self._record_output, host)
            return await exec_on("run", target, signer, fields, on_output, self._start_slots, self._reconnect)
        except QuarterdeckError as error:
            return {"result": "unreachable", "reason": str(error), "code": None}
        except Exception as error:
            # One host's failure must not terminate the command on the others.
            log_error(logger, "running a command", error)
            return {"result": "unknown", "reason": f"{type(error).__name__}: {error}", "code": None}

    async def _reconnect(self, target: Target) -> Client:
        return await self.ctx.session.connected.closest_to(target.mesh)

    async def _record_output(self, host: HostRun, item: ExecItem) -> None:
        for stream in STREAMS:
            data = item.get(stream)
            if data:
                async with self._output_lock:
                    host.feed(stream, data)
                    self.ctx.request_repaint()
                    await asyncio.sleep(len(data) / OUTPUT_BYTES_PER_S)

    def _record_result(self, index: int, outcome: ExecResult) -> None:
        host = self.run.hosts[index]
        status = outcome.get("status")
        logger.debug("command on %s: %s, status %s", host.node.name, outcome["result"], status)
        if outcome["result"] == "done":
            host.finish("succeeded" if status == 0 else "failed", f"exit {status}", "", self.ctx.now())
        else:
            host.finish("failed", str(outcome["result"]), outcome.get("reason") or "", self.ctx.now())
        self.ctx.request_repaint()

    def _finish(self) -> None:
        now = self.ctx.now()
        for host in self.run.hosts:
            if host.state == "running":
                host.finish("stopped", "stopped", "interrupted; the outcome is unknown", now)
            elif host.state == "waiting":
                host.finish("stopped", "not sent", "", now)
        failures = [
            f"{host.node.name} ({host.result})" for host in self.run.hosts if host.state != "succeeded"
        ]
        result = "failed" if failures else "done"
        self.entry.finish({"result": result, "reason": some_names(failures, 3)}, now)
        self.ctx.request_repaint()
