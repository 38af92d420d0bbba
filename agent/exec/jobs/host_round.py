"""Work of this host in a job: drain, run the command, reboot, come back as well as before, resume.

The host does all this by itself once it has begun, whatever becomes of the node that told it to begin. Its state is on
disk before each stage, so the next agent process continues where the last one ended. A host that failed stays drained.
"""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import time
from collections.abc import Awaitable, Callable, Collection, Mapping
from pathlib import Path
from typing import Literal

import msgspec

from agent.core.chain.admin.admin_state import Job
from agent.core.chain.journal.effects import record_effect
from agent.core.node_context import NodeContext
from agent.core.reconciler.inputs import AdminOp
from agent.core.reconciler.node_lifecycle import refusal
from agent.engine.engine import Engine
from agent.exec.jobs.host_reboot import find_reboot_command, reboot_reason, run_quietly, with_cause
from agent.exec.jobs.job_state import HostStep, Stage
from agent.exec.remote_command import CommandRecord, RemoteCommand
from agent.exec.running_commands import describe, keep_last_lines, node_variables
from agent.host.services.host_services import HostServices
from agent.process.event_log import wall_ms
from agent.process.process_id import boot_id
from agent.process.system.small_files import sync_folder, write_file
from discovery.errors import Refused
from discovery.identity import id_text
from discovery.wording import some_names

POLL_S = 0.25
DRAIN_S = 300.0
"""Time for the daemons to end or to move."""
DOWN_S = 300.0
"""Time for the host to go down after the reboot command."""
CHECK_S = 300.0
"""Time for the services to be as well as before."""
PLACEMENT_S = 3.0
"""Time after a resume in which other nodes may still decide to give daemons back to this one."""
QUIET_S = 10.0
"""Time after which a host that waits says for what."""
NAMES_MAX = 4
WELL = (None, "healthy")
"""Health of a daemon that reports no trouble, or nothing."""
STATE_FILE = "round.json"
Result = Literal["done", "timed_out", "refused", "unreachable"]


class RoundState(msgspec.Struct, kw_only=True):
    """Progress of this host in one job, as it is stored."""

    job: str
    began_ms: int
    stage: Stage = "begin"
    services: list[str] | None = None
    """Units and containers that ran before, as `KIND:NAME`."""
    daemons: dict[str, int] = {}
    """Daemons that ran here before, with the number of nodes beside this one and its batch that ran each well."""
    drained: bool = False
    """True if this job drained the host, and so has to resume it."""
    status: int | None = None
    rebooted: bool = False
    boot: str = ""
    """Boot in which the reboot was asked for."""
    went_down: bool = False
    """True once the agent was stopped for the reboot."""
    result: Result | None = None
    reason: str | None = None


class RoundFailed(Exception):
    """Raised when the host fails; the job then stops."""

    def __init__(self, result: Result, reason: str) -> None:
        super().__init__(reason)
        self.result = result


class HostRound:
    """One round of this host.

    `report(step)` tells the other nodes about each stage. `count_daemons(hosts)` returns by name how many nodes run each
    daemon well, without these hosts.
    """

    def __init__(
        self,
        context: NodeContext,
        engine: Engine,
        services: HostServices,
        folder: Path,
        state: RoundState,
        report: Callable[[HostStep], Awaitable[None]],
        count_daemons: Callable[[Collection[str]], Awaitable[Mapping[str, int]]],
    ) -> None:
        self._context = context
        self._engine = engine
        self._services = services
        self._folder = folder
        self.state = state
        self._report = report
        self._count_daemons = count_daemons

    @property
    def ended(self) -> bool:
        return self.state.stage in ("done", "failed")

    @property
    def is_rebooting(self) -> bool:
        """True from the command that reboots the host until it is back."""
        return self.state.stage == "reboot" and bool(self.state.boot)

    @property
    def step(self) -> HostStep:
        """The present stage, for the other nodes."""
        state = self.state
        return HostStep(
            job=state.job,
            host=id_text(self._context.id),
            stage=state.stage,
            result=state.result,
            status=state.status,
            reason=state.reason[:500] if state.reason else None,
            drained=state.drained,
            rebooted=state.rebooted,
            began_ms=state.began_ms,
            at_ms=wall_ms(),
        )

    def save(self) -> None:
        """Stores the state durably: power may be lost at any time."""
        self._folder.mkdir(parents=True, mode=0o700, exist_ok=True)
        write_file(self._folder / STATE_FILE, msgspec.json.encode(self.state), durable=True)
        sync_folder(self._folder.parent)

    def note_stop(self) -> None:
        """Notes that the agent stops. During a reboot the host goes down then."""
        if self.is_rebooting:
            self.state.went_down = True
            self.save()

    async def run(self, job: Job) -> None:
        """Goes on from the stored stage to the end."""
        stages = {
            "begin": self._begin,
            "drain": self._drain,
            "run": self._run,
            "reboot": self._reboot,
            "check": self._check,
        }
        await self._report(self.step)
        while not self.ended:
            try:
                stage, result, reason = (
                    await stages[self.state.stage](job),
                    self.state.result,
                    self.state.reason,
                )
            except RoundFailed as why:
                stage, result, reason = "failed", why.result, str(why)
            except (Refused, OSError) as why:
                text = why.sentence if isinstance(why, Refused) else str(why)
                stage, result, reason = "failed", "refused", text
            if stage == "failed" and self.state.drained:
                reason = f"{reason}; it stays drained until `qd resume {self._context.name}`"
            self.state.stage, self.state.result, self.state.reason = stage, result, reason
            self.save()
            await self._report(self.step)

    # --- stages; each returns the next one

    async def _begin(self, job: Job) -> Stage:
        """Notes what runs here, so that `_check` can compare."""
        args = job.args
        if args.reboot == "always":
            await find_reboot_command(self._context.settings.reboot_command)
        if not args.argv and args.reboot == "needed" and await reboot_reason() is None:
            return self._end("no reboot is needed")
        if self.state.services is None:
            self.state.services = sorted(await self._running())
            here = await self._own_daemons()
            elsewhere = await self._count_daemons(self._batch(job))
            self.state.daemons = {name: elsewhere.get(name, 0) for name in here}
            self.save()
        return "drain" if args.drain else self._stage_after_drain(job)

    @staticmethod
    def _stage_after_drain(job: Job) -> Stage:
        return "run" if job.args.argv else "reboot"

    async def _drain(self, job: Job) -> Stage:
        engine = self._engine
        life = engine.loop.life
        if life.drain is None or life.drain.op_id == self.state.job:
            if why := refusal(life.state, "drain", life.maintenance.state):
                raise why
            self.state.drained = True
            self.save()
            order = AdminOp("drain", self._context.id, round(DRAIN_S * 1000), job.by, self.state.job)
            await engine.apply_admin_op(order)
            self._record(job, "drain", "done")
        await self._wait(self._still_running, DRAIN_S, "still running")
        return self._stage_after_drain(job)

    async def _still_running(self) -> list[str]:
        return sorted(self._engine.daemons.names())

    async def _run(self, job: Job) -> Stage:
        command = RemoteCommand.find(self._command_folder) or await self._start_command(job)
        ending = await command.wait()
        self.state.status = ending.status
        result, reason, code = describe(ending, abandoned=False)
        self._record(job, "run", result, reason, code=code, status=None if code else ending.status)
        if ending.status != 0 or ending.timed_out:
            await asyncio.to_thread(keep_last_lines, self._context, command)
        if ending.monitor_error:
            raise RoundFailed("unreachable", f"the command's monitor failed: {ending.monitor_error}")
        if ending.status is None:
            raise RoundFailed("unreachable", "the command ended with its host or from outside")
        if ending.timed_out:
            raise RoundFailed("timed_out", "the command was stopped at its time limit")
        if ending.status != 0:
            raise RoundFailed("done", f"exit {ending.status}")
        wanted = job.args.reboot
        is_due = wanted == "always" or (wanted == "needed" and await reboot_reason() is not None)
        return "reboot" if is_due else "check"

    async def _start_command(self, job: Job) -> RemoteCommand:
        args, variables = job.args, node_variables(self._context)
        record = CommandRecord(self.state.job, job.by, "", "", wall_ms())
        limit_s = None if args.timeout_ms is None else args.timeout_ms / 1000
        self._record(job, "run", None)
        try:
            return await RemoteCommand.start(self._command_folder, record, args.argv, variables, limit_s)
        except Refused as why:
            self._record(job, "run", "refused", why.sentence)
            raise

    def _record(
        self, job: Job, op: str, result: str | None, reason: str | None = None, **ending: object
    ) -> None:
        command = str(job.args) if op == "run" else ""
        record_effect(self._context.journal, op, self.state.job, job.by, result, reason, command, **ending)

    @property
    def _command_folder(self) -> Path:
        return self._folder / "command"

    async def _reboot(self, job: Job) -> Stage:
        state = self.state
        if state.boot and (state.went_down or state.boot != boot_id()):
            state.rebooted = True
            self._record(job, "reboot", "done")
            return "check"
        words = await find_reboot_command(self._context.settings.reboot_command)
        state.boot = boot_id()
        self.save()
        self._record(job, "reboot", None)
        status, output = await run_quietly(words)
        if status != 0:
            text = f"{words[0]} failed: {last_line(output) or f'exit {status}'}"
            failure = RoundFailed("refused", await with_cause(text))
        else:
            await asyncio.sleep(DOWN_S)
            text = f"it did not go down within {DOWN_S:g} s after `{words[0]}`"
            failure = RoundFailed("timed_out", await with_cause(text))
        state.boot = ""
        self._record(job, "reboot", "refused", str(failure))
        raise failure

    async def _check(self, job: Job) -> Stage:
        await self._wait(self._missing_mesh, CHECK_S, "not found yet")
        await self._wait(self._missing_services, CHECK_S, "not running")
        life = self._engine.loop.life
        if self.state.drained and life.drain is not None and life.drain.op_id == self.state.job:
            await self._engine.apply_admin_op(
                AdminOp("resume", self._context.id, None, job.by, self.state.job)
            )
            self._record(job, "resume", "done")
        if self.state.daemons:
            await asyncio.sleep(PLACEMENT_S)
            await self._wait(lambda: self._missing_daemons(job), CHECK_S, "not running as before")
        return self._end(None)

    def _end(self, reason: str | None) -> Stage:
        self.state.result, self.state.reason = "done", reason
        return "done"

    # --- services

    async def _running(self) -> set[str]:
        """Returns the units and containers that have a process now and that a start of the host brings back. Those that a
        spec adopts are daemons."""
        return {
            f"{row['kind']}:{row['name']}"
            for row in (await self._services.services(True)).rows
            if row["state"] == "running"
            and row["enabled"]
            and row["kind"] != "daemon"
            and (row["pid"] is not None or row["kind"] == "container")
            and not row.get("wanted_as")
        }

    async def _missing_mesh(self) -> list[str]:
        return [] if self._engine.loop.life.joined else ["the mesh"]

    async def _missing_services(self) -> list[str]:
        running = await self._running()
        return [name for name in self.state.services or () if name not in running]

    def _batch(self, job: Job) -> list[str]:
        """Returns the hosts that work at the same time as this one, with its own id."""
        me = id_text(self._context.id)
        return next(batch for batch in job.args.batches if me in batch)

    async def _own_daemons(self) -> set[str]:
        """Returns the daemons that run well on this node."""
        rows = (await self._services.services(True)).rows
        return {
            row["name"]
            for row in rows
            if row["kind"] == "daemon"
            and row["state"] == "running"
            and row["enabled"]
            and row["health"] in WELL
        }

    async def _missing_daemons(self, job: Job) -> list[str]:
        """Returns the daemons that fewer nodes run well than before. A daemon may have moved to another node."""
        here, elsewhere = await self._own_daemons(), await self._count_daemons(self._batch(job))
        return [
            name
            for name, before in self.state.daemons.items()
            if (name in here) + elsewhere.get(name, 0) < 1 + before
        ]

    async def _wait(self, left: Callable[[], Awaitable[list[str]]], limit_s: float, what: str) -> None:
        """Waits until nothing is left. Raises RoundFailed with the names after `limit_s`."""
        began = time.monotonic()
        while names := await left():
            reason = f"{some_names((name.partition(':')[2] or name for name in names), NAMES_MAX)} {what}"
            if time.monotonic() - began >= limit_s:
                raise RoundFailed("timed_out", f"{reason} after {limit_s:g} s")
            if reason != self.state.reason and time.monotonic() - began >= QUIET_S:
                self.state.reason = reason
                await self._report(self.step)
            await asyncio.sleep(POLL_S)
        self.state.reason = None


def last_line(text: str) -> str:
    """Returns the last line with text, without control characters."""
    lines = [line.strip() for line in text.splitlines() if line.strip()]
    return "".join(char if char.isprintable() else "?" for char in lines[-1])[:200] if lines else ""


def stored_rounds(folder: Path) -> list[RoundState]:
    """Returns the rounds of this host that are on disk, oldest first."""
    found = []
    for path in sorted(folder.glob(f"*/{STATE_FILE}")):
        with contextlib.suppress(OSError, msgspec.MsgspecError):
            found.append(msgspec.json.decode(path.read_bytes(), type=RoundState))
    return found


def delete_old_rounds(folder: Path, keep: int) -> None:
    """Deletes all but the last rounds, with the output of their commands. Ids sort by time."""
    for old in sorted(path for path in folder.glob("*") if path.is_dir())[:-keep]:
        shutil.rmtree(old, ignore_errors=True)
