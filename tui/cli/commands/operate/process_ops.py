"""`qd stop HOST/pid:N`: stops processes."""

import asyncio
import re
import time
from collections.abc import Sequence
from dataclasses import replace

from agent.protocol.lists.listing import Query
from agent.protocol.lists.processes import PROCESSES, ListedProcess
from agent.protocol.ops.op_args import PID_MAX
from discovery.errors import Refused, Unreachable
from tui.cli.common import needs_confirmation
from tui.cli.preview import confirm, prepare_for, show_forecast
from tui.cli.send_op import report, send_op, wait_after
from tui.cli.targets import resolve_targets
from tui.exit_codes import USAGE, Fail
from tui.ops.op_result import SUCCESS_RESULTS
from tui.ops.prepare import ProcessOperation, ProcessTarget
from tui.ops.scope import Scope
from tui.ops.sender import Target

VERB = "stop_process"
POLL_INTERVAL_S = 0.5


async def stop_processes(scope: Scope, names: Sequence[str], signal: str) -> int:
    """Sends `signal` to the processes named as `NODE/pid:PID`, after looking each one up. Returns the exit status."""
    if scope.options["wait"] not in (None, "stopped"):
        raise Fail(USAGE, f"stop: --wait {scope.options['wait']}: for a process, use --wait stopped")
    pids = {name: _parse_pid(name) for name in names}
    found: dict[tuple[str, str], ProcessTarget] = {}

    async with scope.resolver() as resolver:

        async def resolve(text: str) -> Target:
            host = await resolver.resolve(text.partition("/")[0])
            target = replace(host, name=f"{host.name}/pid:{pids[text]}")
            row = await _read_process(target, pids[text])
            found[target.id, target.name] = ProcessTarget(host.id, host.name, pids[text], row)
            return target

        targets, missed = await resolve_targets(resolver, "stop", names, resolve)
        operation = ProcessOperation([found[target.id, target.name] for target in targets], signal)
        if scope.options["dry_run"]:
            prepared = await prepare_for(resolver, operation, targets)
            return show_forecast("stop", scope, targets, missed, prepared.forecast)
        if targets and needs_confirmation(scope):
            prepared = await prepare_for(resolver, operation, targets)
            await confirm(scope, VERB, targets, prepared.forecast, "stop")

        deadline_s = time.monotonic() + scope.timeout_s
        ops = [(target, found[target.id, target.name].op_args(signal)) for target in targets]
        results = await send_op(scope, VERB, ops)
        for result in results:
            result["op"] = "stop"
        sent = zip(targets, results, strict=True)
        wait_status = await wait_after(
            scope,
            [(target, result) for target, result in sent if result["result"] in SUCCESS_RESULTS],
            deadline_s,
            lambda target, timeout_s: _wait_for_exit(target, found[target.id, target.name], timeout_s),
        )
    return max(wait_status, report(scope, "stop", results, missed))


def _parse_pid(text: str) -> int:
    match = re.fullmatch(r"[^/]+/pid:([0-9]{1,9})", text)
    if "/pid:" not in text:
        raise Fail(USAGE, f"stop: {text} isn't a process; stop services and processes with separate commands")
    if match is None or not 0 < int(match[1]) <= PID_MAX:
        raise Fail(USAGE, f"stop: {text}: use HOST/pid:N, with a process id from `qd top`")
    return int(match[1])


async def _read_process(target: Target, pid: int) -> ListedProcess | None:
    """Returns the row of a process, or None if its host doesn't list it. Raises Unreachable if the host doesn't respond."""
    try:
        listing = await target.client.fetch(PROCESSES, Query(nodes=(target.id,), pid=pid))
    except Refused:
        return None  # the host refuses the operation too, and gives the reason
    if listing.missing.silent or target.is_offline:
        raise Unreachable(f"{target.name}: its host doesn't respond; nothing was sent")
    return next((row for row in listing.rows if row.pid == pid), None)


async def _wait_for_exit(target: Target, process: ProcessTarget, timeout_s: float) -> str | None:
    """Polls until the process is gone. Returns None on success, or the end of the error message on timeout."""
    deadline_s = time.monotonic() + timeout_s
    while True:
        row = await _read_process(target, process.pid)
        if row is None or process.row is None or PROCESSES.id_of(row) != PROCESSES.id_of(process.row):
            return None
        if time.monotonic() >= deadline_s:
            return "; `--signal KILL` ends it"
        await asyncio.sleep(POLL_INTERVAL_S)
