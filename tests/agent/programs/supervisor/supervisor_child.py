"""Supervises daemons in a process that tests can kill.

Reads commands from stdin, and writes events as JSON lines to stdout. Started by `python -m
tests.agent.programs.supervisor.supervisor_child FOLDER SPECS`. The commands are `start NAME`; `save`, which waits for the
run files; and `exec`, which restarts the program in the same process.

With `--forks` each line of stdin is a folder: a forked copy of this process
supervises there, writes `{"at": "start", "pid": PID}` and starts every daemon."""

import asyncio
import importlib
import os
import sys
from pathlib import Path

import msgspec

from agent.programs.supervisor.supervisor import Supervisor
from agent.spec.spec_file import DaemonSpec
from agent.system.files.disk_threads import block_until_writes_done, writes_done
from tests.agent.programs.supervisor.supervisor_fixture import NODE


def write_line(message: object) -> None:
    os.write(1, msgspec.json.encode(message) + b"\n")


async def supervise(folder: Path, specs: dict[str, DaemonSpec], commands: bool) -> None:
    supervisor = Supervisor(
        folder,
        node_id=NODE,
        on_event=write_line,
        on_failure=lambda daemon, reason: write_line({"trouble": daemon, "reason": reason}),
    )
    write_line({"adopted": await supervisor.adopt_processes(specs), "pid": os.getpid()})
    if not commands:
        write_line({"at": "start", "pid": os.getpid()})
        await asyncio.gather(*(supervisor.start(name) for name in specs))
        await asyncio.sleep(60)
        return
    loop = asyncio.get_running_loop()
    while line := await loop.run_in_executor(None, sys.stdin.readline):
        match line.split():
            case ["start", name]:
                await supervisor.start(name)
                write_line({"started": name, "pid": supervisor.facts(name).pid})
            case ["save"]:
                await writes_done()
                write_line({"saved": True})
            case ["exec"]:
                block_until_writes_done()  # as an agent does
                os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])


def main() -> None:
    folder = Path(sys.argv[1])
    specs = msgspec.json.decode(sys.argv[2], type=dict[str, DaemonSpec])
    if "--forks" not in sys.argv:
        asyncio.run(supervise(folder, specs, commands=True))
        return
    for module in ("daemon_process", "exec_errors", "launch", "notify_socket"):
        importlib.import_module(
            f"agent.programs.supervisor.{module}"
        )  # else the kills would hit these imports, and not the start
    while line := sys.stdin.readline():
        pid = os.fork()
        if pid == 0:
            asyncio.run(supervise(Path(line.strip()), specs, commands=False))
            os._exit(0)
        os.waitpid(pid, 0)


if __name__ == "__main__":
    main()
