"""Runs the agent process through which the console joins a mesh. That process exits when the console closes its pipe.

Starting the process doesn't block, so the console can draw its screen before the node has joined.
"""

import asyncio
import contextlib
import logging
import os
import signal
import subprocess
from collections.abc import Sequence
from itertools import chain
from pathlib import Path

from agent.system.home import Home
from agent.system.home.spawn import last_log_line, run_entry_of, shared_options, start_node
from discovery.error_log import log_and_ignore
from discovery.errors import LocalError, Unreachable
lazy from agent.mesh.admission.access_file import AccessFile
lazy from agent.system.home.own_keys import key_fingerprint
lazy from agent.system.runtime.event_log import wall_ms
lazy from tui.client.client import Client
lazy from tui.client.dial.connect import attach_entry
lazy from tui.keys.known_hosts import KnownHosts

logger = logging.getLogger(__name__)

READY_TIMEOUT_S = 10.0
"""Timeout for reconnecting to a console node that has responded before."""
START_TIMEOUT_S = 60.0
"""Timeout for the first response of a new console node, which starts slowly on a busy host."""
POLL_INTERVAL_S = 0.02
STOP_TIMEOUT_S = 3.0


class ConsoleNode:
    """The agent process through which the console joins `mesh` as a member.

    `start` doesn't block; `stop` leaves the mesh.
    """

    def __init__(self, home: Home, mesh: str) -> None:
        self.home = home
        self.mesh = mesh
        self.log: Path = home.state / mesh / f"console-{os.getpid()}.log"
        self.process: subprocess.Popen[bytes] | None = None
        self._has_responded = False
        """True once the node's process has responded. After that, a timeout means a hang and not a slow start."""

    def start(self) -> None:
        """Starts the node's process, with the same network options as the other local nodes.

        Its stderr goes to `self.log`. Its stdin is a pipe from the console, and the node leaves the mesh when the pipe
        closes. A console node that is started this way runs in restricted mode (see `Settings.restriction`).
        """
        args = ["--mesh", self.mesh, "--kind", "console", "--port", "0"]
        shared = shared_options(self.home, self.mesh).not_in_environment()
        args += chain.from_iterable(shared.values())
        self.process = start_node(self.home, args, self.log, goodbye_pipe=True)
        logger.debug("mesh %s: started the console node as process %d", self.mesh, self.process.pid)
        self._has_responded = False

    async def connect(self) -> Client:
        """Waits until the console node responds, and returns a client. Restarts an exited process, and kills a hung
        process.

        Raises Unreachable if the node exits (quoting its last log line) or doesn't respond in time.
        """
        if self.process is None or self.process.poll() is not None:
            self.start()

        process = self.process
        assert process is not None
        last_error = "it is starting"
        timeout_s = READY_TIMEOUT_S if self._has_responded else START_TIMEOUT_S
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while process.poll() is None:
                    entry = run_entry_of(self.home, process.pid)
                    if entry is not None:
                        try:
                            client = await attach_entry(self.home, entry)
                            self._has_responded = True
                            return client
                        except Unreachable as error:
                            last_error = str(error)
                    await asyncio.sleep(POLL_INTERVAL_S)

        if process.poll() is not None:
            raise Unreachable(
                f"console node: stopped ({last_log_line(self.log) or process.returncode}); see {self.log}"
            )
        if self._has_responded:
            logger.debug("mesh %s: killing the hung console node, process %d", self.mesh, process.pid)
            process.kill()
            raise Unreachable("console node: its process hung and was killed; the next attempt restarts it")
        raise Unreachable(f"console node: no response within {timeout_s:g} s ({last_error}); see {self.log}")

    async def stop(self) -> None:
        """Stops the node gracefully, or kills it after STOP_TIMEOUT_S. Deletes the node's log after a clean exit."""
        process = self.process
        if process is None:
            return
        await end_processes([process])
        if process.returncode == 0:
            with log_and_ignore(logger, "deleting the console node's log", OSError):
                self.log.unlink()


def can_join(home: Home, mesh: str) -> bool:
    """Returns True if a console node started from `home` could join `mesh` and would accept the mesh's hosts.

    The node signs its own admission with the operator key in `home`, which must be an admin's. It accepts only hosts whose
    admission is stored in `home`, and the hosts of an upgraded mesh have none until they are deployed again.
    """
    with log_and_ignore(logger, "reading the access set", LocalError):
        access = AccessFile(home, mesh).read()
        members = access.state.members
        hosts = KnownHosts(home).of(mesh)
        has_joined = not hosts and home.mesh_seeds_file(mesh).exists()
        knows_hosts = bool(members) if has_joined else all(host.id in members for host in hosts)
        return knows_hosts and access.is_admin(key_fingerprint(home.operator_key_file) or "", wall_ms())
    return False


def start_console_nodes(home: Home, meshes: Sequence[str]) -> list[ConsoleNode]:
    """Starts one console node in each of `meshes`, and returns the nodes without waiting for them."""
    nodes = [ConsoleNode(home, mesh) for mesh in meshes]
    for node in nodes:
        node.start()
    return nodes


async def stop_console_nodes(nodes: Sequence[ConsoleNode]) -> None:
    """Stops the given console nodes concurrently."""
    await asyncio.gather(*(node.stop() for node in nodes))


async def end_processes(
    processes: Sequence[subprocess.Popen[bytes]], timeout_s: float = STOP_TIMEOUT_S
) -> list[int]:
    """Stops and reaps child processes: closes their stdin and sends SIGTERM, then SIGKILL after `timeout_s`.

    Also sends SIGCONT, so that a suspended process can leave its mesh. Returns the pids that had to be killed.
    """
    for process in processes:
        if process.stdin is not None:
            with log_and_ignore(logger, "closing a child's stdin", OSError):
                process.stdin.close()
        for number in (signal.SIGTERM, signal.SIGCONT):
            with contextlib.suppress(ProcessLookupError):
                process.send_signal(number)
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            # These process objects offer no event to await.
            while any(process.poll() is None for process in processes):  # noqa: ASYNC110
                await asyncio.sleep(POLL_INTERVAL_S)

    killed = [process for process in processes if process.poll() is None]
    for process in killed:
        logger.debug("process %d: killed, because it ignored SIGTERM", process.pid)
        process.kill()
    for process in killed:
        process.wait()
    return [process.pid for process in killed]
