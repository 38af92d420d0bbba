"""Settings and callbacks that a supervisor shares with each of its daemon processes."""

import asyncio
import os
from collections.abc import Awaitable, Callable, Coroutine
from pathlib import Path
from typing import Any

import msgspec

from agent.programs.reconciler.actions import DispatchError
from agent.programs.reconciler.inputs import DaemonLifecycle
from agent.programs.supervisor.run_files import RunFile
from agent.spec.spec_file import DaemonSpec
from agent.system.files.full_disk import FullDisk
from agent.system.install.version_folder import installed_python
from agent.system.processes.process_id import RUN_MARK
lazy from agent.programs.supervisor.launch import environment, readiness_of, user_of
lazy from agent.programs.supervisor.notify_socket import socket_name


class SupervisorContext(msgspec.Struct):
    """The node's identity, file locations and callbacks, shared by a supervisor and its daemon processes."""

    folder: Path
    """The folder that contains one subfolder per daemon."""
    node_id: str
    node_name: str
    mesh: str
    on_event: Callable[[DaemonLifecycle], None]
    on_failure: Callable[[str, str], None]
    on_exit: Callable[[str], None]
    """Called with a daemon's name after its exit event has been published."""
    on_snapshot: Callable[[str], None]
    """Called with a daemon's name when it sends a snapshot notification."""
    find_full_disk: Callable[[DaemonSpec], Awaitable[FullDisk | None]]
    secret: Callable[[str], bytes | None]
    """Returns the value of the secret with that name, if this host has it."""
    background_tasks: set[asyncio.Task[None]] = msgspec.field(default_factory=set)

    def run_in_background(self, work: Coroutine[Any, Any, None]) -> None:
        """Runs a coroutine as a task, and holds a reference so that the task isn't garbage collected."""
        task = asyncio.get_running_loop().create_task(work)
        self.background_tasks.add(task)
        task.add_done_callback(self.background_tasks.discard)

    def daemon_folder(self, daemon: str) -> Path:
        return self.folder / daemon

    def snapshot_file(self, daemon: str) -> Path:
        return self.folder / daemon / "snapshot"

    def run_file(self, daemon: str) -> Path:
        return self.folder / daemon / "run.json"

    def environment(self, run: RunFile) -> dict[str, str]:
        """Returns all environment variables of a daemon's process."""
        variables = {
            RUN_MARK: run.id,
            "QD_PYTHON": installed_python(),
            "QD_DAEMON": run.daemon,
            "QD_NODE": self.node_id,
            "QD_NODE_ID": self.node_id,
            "QD_GRACE_MS": str(round(run.spec.grace_s * 1000)),
            "QD_CONTROL_SOCKET": socket_name(self.node_id, run.daemon, run.token, "c"),
        }
        if self.node_name:
            variables["QD_NODE_NAME"] = self.node_name
        if self.mesh:
            variables["QD_MESH"] = self.mesh

        user = user_of(run.spec)
        if user is None or user.pw_uid == os.geteuid():
            variables["QD_SNAPSHOT"] = str(self.snapshot_file(run.daemon))
        if readiness_of(run.spec) != "none":
            variables["NOTIFY_SOCKET"] = socket_name(self.node_id, run.daemon, run.token, "n")
            if run.spec.watchdog_s is not None:
                variables["WATCHDOG_USEC"] = str(int(run.spec.watchdog_s * 1e6))
        return environment(run.spec, self.secrets_of(run.spec) | variables)

    def require_secrets(self, spec: DaemonSpec) -> None:
        """Raises DispatchError if a secret of the daemon is missing. It may have been removed since the last start."""
        for variable in spec.secrets.keys() - self.secrets_of(spec).keys():
            raise DispatchError(f"secret {spec.secrets[variable]} is missing")

    def secrets_of(self, spec: DaemonSpec) -> dict[str, str]:
        """Returns the daemon's secret values by environment variable, omitting secrets that this host doesn't have."""
        values = {variable: self.secret(name) for variable, name in spec.secrets.items()}
        return {variable: os.fsdecode(value) for variable, value in values.items() if value is not None}
