"""A supervisor in the test's own process that records its events, with real daemon processes."""

import contextlib
import os
import socket
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from agent.programs.reconciler.inputs import DaemonLifecycle
from agent.programs.supervisor.supervisor import Supervisor
from agent.spec.spec_file import DaemonSpec, Resources
from tests.waiting import async_wait_until, wait_until

NODE = f"{int(os.environ.get('PYTEST_XDIST_WORKER', 'gw0')[2:]):014x}aa"
"""Differs between workers, because a supervisor stops the unknown daemons of its node."""


class SupervisorHarness:
    """Records what a supervisor publishes: `events` for the engine, and `failures` of the supervisor itself."""

    def __init__(self, folder: Path, *specs: DaemonSpec, mesh: str = "") -> None:
        self.events: list[DaemonLifecycle] = []
        self.failures: list[tuple[str, str]] = []
        self.specs = {spec.name: spec for spec in specs}
        self.admit_calls: list[tuple[str, Resources | None]] = []
        self.admits = True
        self.supervisor = Supervisor(
            folder,
            node_id=NODE,
            on_event=self.events.append,
            on_failure=lambda daemon, reason: self.failures.append((daemon, reason)),
            node_name="web-1",
            mesh=mesh,
            admit=self._admit,
        )

    def _admit(self, daemon: str, resources: Resources | None) -> bool:
        self.admit_calls.append((daemon, resources))
        return self.admits

    def signals(self, name: str = "d") -> list[str]:
        """Returns the kinds of all events of a daemon, oldest first."""
        return [event.signal for event in self.events if event.daemon == name]

    def last_event(self, signal: str, name: str = "d") -> DaemonLifecycle | None:
        events = reversed(self.events)
        return next((event for event in events if (event.signal, event.daemon) == (signal, name)), None)

    async def wait_for_event(self, signal: str, name: str = "d") -> DaemonLifecycle:
        """Waits for an event of that kind, and returns the last one."""
        await async_wait_until(
            lambda: self.last_event(signal, name) is not None,
            f"{signal} of {name}: {self.events}",
            step_s=0.005,
        )
        event = self.last_event(signal, name)
        assert event is not None
        return event

    def pid(self, name: str = "d") -> int:
        pid = self.supervisor.facts(name).pid
        assert pid is not None
        return pid

    def lines(self, name: str = "d") -> list[str]:
        log = self.supervisor.log(name)
        return [] if log is None else [line.line for line in log.tail(1000)]

    async def wait_for_line(self, line: str, name: str = "d") -> None:
        await async_wait_until(
            lambda: line in self.lines(name), f"{line!r} in {self.lines(name)}", step_s=0.005
        )


@contextlib.asynccontextmanager
async def supervised(folder: Path, *specs: DaemonSpec, mesh: str = "") -> AsyncIterator[SupervisorHarness]:
    """Yields a supervisor with these specs. At the end all its daemons are killed."""
    harness = SupervisorHarness(folder, *specs, mesh=mesh)
    await harness.supervisor.adopt_processes(harness.specs)
    try:
        yield harness
    finally:
        await harness.supervisor.stop_all(0)
        await harness.supervisor.close()


def install_class(folder: Path, code: str, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Creates a folder of installed packages, with an entry point `inner` for the class `Inner` in `code`."""
    info = folder / "inner-1.0.dist-info"
    info.mkdir(parents=True)
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: inner\nVersion: 1.0\n")
    (info / "entry_points.txt").write_text("[quarterdeck.daemons]\ninner = inner:Inner\n")
    (folder / "inner.py").write_text(code)
    monkeypatch.setenv("PYTHONPATH", str(folder))
    return folder


def spec(*command: str, name: str = "d", **fields: Any) -> DaemonSpec:
    return DaemonSpec(name=name, command=list(command), **fields)


def sh(script: str, *, name: str = "d", **fields: Any) -> DaemonSpec:
    return spec("sh", "-c", script, name=name, **fields)


def environment_of(pid: int) -> dict[str, str]:
    """Returns the environment of a daemon. The kernel shows an empty one while a process executes a program, also for a
    moment after Popen has returned, so this waits until there is one."""
    entries = wait_until(lambda: _read_environ(pid), f"the environment of {pid}").decode().split("\0")
    return dict(entry.split("=", 1) for entry in entries if "=" in entry)


def _read_environ(pid: int) -> bytes:
    """Reads with one system call, so that an exec can't cut the result short."""
    with Path(f"/proc/{pid}/environ").open("rb", buffering=0) as file:
        return file.read(1 << 20)


def notify(pid: int, *lines: str) -> None:
    """Sends a notification to the socket of the daemon with this pid."""
    notify_bytes(pid, "\n".join(lines).encode())


def notify_bytes(pid: int, data: bytes) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
        sock.sendto(data, "\0" + environment_of(pid)["NOTIFY_SOCKET"][1:])


def is_alive(pid: int) -> bool:
    """Returns True for a process that runs, and False for a zombie."""
    try:
        return b") Z" not in Path(f"/proc/{pid}/stat").read_bytes()
    except OSError:
        return False


def pids_with_argument(argument: str) -> list[int]:
    """Returns the running processes that have this word in their command."""
    found = []
    for path in Path("/proc").iterdir():
        if path.name.isdigit():
            with contextlib.suppress(OSError):
                if argument.encode() in (path / "cmdline").read_bytes().split(b"\0") and is_alive(
                    int(path.name)
                ):
                    found.append(int(path.name))
    return found
