"""Sends an operator's signal to one process of this host."""

import asyncio
import os
import select
import signal
from pathlib import Path

from agent.host.services.service import Outcome
from agent.protocol.ops.op_args import StopProcess
from agent.system.processes.machine import machine
from agent.system.processes.process_id import ProcessId, boot_id, name_of, pidfd_of, stat_of
from agent.text.masking import Source, mask
from discovery.errors import Refused

EXIT_WAIT_S = 5.0
"""Time that the operation waits for the process to exit. After that, it is reported as accepted."""
POLL_INTERVAL_S = 0.05


def open_process(args: StopProcess, node: str) -> int:
    """Returns a pidfd for the process that an operator selected. Raises Refused if it has exited or is protected."""
    if args.pid == 1:
        raise Refused("off_limits", f"process 1 runs the whole host; `qd reboot {node}` restarts it")
    if args.pid == os.getpid():
        raise Refused("off_limits", f"process {args.pid} is the agent; `qd kill {node}` stops it")

    stat = stat_of(args.pid)
    # Threads, and processes outside a simulated host, have a folder in /proc but aren't listed.
    if stat is None or str(args.pid) not in machine().pids(Path("/proc")):
        raise Refused("unknown", f"no such process; `qd top {node}` lists them")
    if stat.state == "Z":
        raise Refused("unknown", f"it has already exited; its parent, pid {stat.parent}, must reap it")
    if not args.boot:
        raise Refused("unknown", f"`qd` couldn't look up the process; try again, or add --via {node}")

    is_same_boot = boot_id().startswith(args.boot)
    pidfd = pidfd_of(ProcessId(args.pid, args.start_ticks, boot_id())) if is_same_boot else None
    if pidfd is None:
        raise Refused("unknown", f"this isn't the process that was listed; check `qd top {node}`")
    return pidfd


async def stop_process(args: StopProcess, node: str) -> Outcome:
    """Signals a process, and waits briefly for its exit. Raises Refused if nothing was sent."""
    pidfd = open_process(args, node)
    try:
        title = f"process {args.pid} ({mask(Source.COMMAND_LINE, name_of(args.pid))})"
        try:
            signal.pidfd_send_signal(pidfd, signal.Signals[f"SIG{args.signal}"])
        except PermissionError:
            reason = f"{title} belongs to another user, and the agent of {node} doesn't run as root"
            raise Refused("not_permitted", reason) from None
        except ProcessLookupError:
            return "done", "stopped", f"{title} had already exited"

        exit_poll = select.poll()
        exit_poll.register(pidfd)
        for _ in range(round(EXIT_WAIT_S / POLL_INTERVAL_S)):
            if exit_poll.poll(0):
                return "done", "stopped", f"{title} exited after SIG{args.signal}"
            await asyncio.sleep(POLL_INTERVAL_S)
    finally:
        os.close(pidfd)
    advice = "it may be waiting for a disk" if args.signal == "KILL" else "`--signal KILL` ends it"
    return "accepted", "stopping", f"{title} still runs {EXIT_WAIT_S:g} s after SIG{args.signal}; {advice}"
