"""Runs real `nats-server` processes with JetStream on loopback, each with its own store.

with NatsServer(tmp_path) as server:        # server.url, server.kill(), server.start(), server.pause() …
with nats_cluster(tmp_path) as servers:     # three servers, once they have a leader
"""

import contextlib
import json
import os
import shutil
import signal
import socket
import subprocess
import time
import urllib.request
from collections.abc import Iterator, Sequence
from pathlib import Path
from types import TracebackType
from typing import Any

from tests.free_port import free_port
from tests.needs import find, need
from tests.waiting import wait_until

STARTED_WITHIN_S = 60.0
ELECTED_WITHIN_S = 60.0


class NatsServer:
    """One NATS server, which runs while it is used as a context manager. Skips the test if nats-server isn't
    installed.

    `config` is appended to its configuration file. To run it in a network namespace, give the first words of its
    command line as `inside`, and its address there as `host`.
    """

    def __init__(
        self,
        folder: Path,
        *,
        name: str = "nats",
        jetstream: bool = True,
        config: str = "",
        inside: Sequence[str] = (),
        host: str = "127.0.0.1",
    ) -> None:
        need("nats-server")
        self.name, self.host = name, host
        self._inside = inside
        self.port, self.monitor = free_port(), free_port()
        self.store = folder / f"{name}-store"
        self.log = folder / f"{name}.log"
        self._file = folder / f"{name}.conf"
        kept = f'jetstream {{ store_dir: "{self.store}" }}\n' if jetstream else ""
        self._file.write_text(
            f'server_name: "{name}"\nlisten: "{host}:{self.port}"\nhttp: "127.0.0.1:{self.monitor}"\n'
            f'{kept}log_file: "{self.log}"\n{config}\n'
        )
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def addr(self) -> str:
        return f"{self.host}:{self.port}"

    @property
    def url(self) -> str:
        return f"nats://{self.addr}"

    def start(self, *, wait: bool = True) -> None:
        assert self._process is None, "it runs"
        self.log.unlink(missing_ok=True)
        self._process = subprocess.Popen(
            [*self._inside, str(find("nats-server")), "-c", str(self._file)],
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        if wait:
            self.wait_until_it_answers()

    def wait_until_it_answers(self) -> None:
        """Waits until the server greets a new connection. In a namespace it waits for the line in the log instead."""

        def is_ready() -> bool:
            if self._answers():
                return True
            assert self._process is not None and self._process.poll() is None, self.log.read_text()
            return False

        wait_until(is_ready, "nats-server answers", STARTED_WITHIN_S, step_s=0.01, pause_factor=0)

    def _answers(self) -> bool:
        if self._inside:
            return self.log.exists() and "Server is ready" in self.log.read_text()
        with contextlib.suppress(OSError), socket.create_connection((self.host, self.port), 1) as sock:
            return sock.recv(4) == b"INFO"
        return False

    def kill(self) -> None:
        """Ends the server with SIGKILL, so that it can't hand anything over."""
        process, self._process = self._process, None
        if process is not None:
            process.kill()
            process.wait()

    def pause(self) -> None:
        """Stops the server with SIGSTOP: its sockets stay open and silent. Returns when it has stopped."""
        assert self._process is not None
        self._process.send_signal(signal.SIGSTOP)
        os.waitid(os.P_PID, self._process.pid, os.WSTOPPED)

    def resume(self) -> None:
        assert self._process is not None
        self._process.send_signal(signal.SIGCONT)

    def empty(self) -> None:
        """Deletes all stored data. The server must not be running."""
        assert self._process is None
        shutil.rmtree(self.store, ignore_errors=True)

    def jetstream(self) -> dict[str, Any]:
        """Returns the server's report about JetStream, or {} while it does not answer."""
        url = f"http://127.0.0.1:{self.monitor}/jsz?streams=1"
        try:
            with urllib.request.urlopen(url, timeout=1) as answer:
                return dict(json.load(answer))
        except OSError, ValueError:
            return {}

    def leader_of(self, bucket: str) -> str | None:
        """Returns the name of the server that leads a bucket, as far as this server knows."""
        for account in self.jetstream().get("account_details", []):
            for stream in account.get("stream_detail", []):
                if stream["name"] == f"KV_{bucket}":
                    return stream.get("cluster", {}).get("leader") or None
        return None

    def __enter__(self) -> NatsServer:
        self.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, why: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.kill()


@contextlib.contextmanager
def nats_cluster(folder: Path, size: int = 3) -> Iterator[Sequence[NatsServer]]:
    """Starts a cluster and waits until it has elected a leader."""
    ports = [free_port() for _ in range(size)]
    routes = ", ".join(f'"nats-route://127.0.0.1:{port}"' for port in ports)
    servers = [
        NatsServer(
            folder,
            name=f"n{index}",
            config=f'cluster {{ name: "qd", listen: "127.0.0.1:{port}", routes: [{routes}] }}',
        )
        for index, port in enumerate(ports)
    ]
    try:
        for server in servers:
            server.start(wait=False)
        for server in servers:
            server.wait_until_it_answers()
        deadline = time.monotonic() + ELECTED_WITHIN_S
        while not all(_whole(server, size) for server in servers):
            assert time.monotonic() < deadline, "the cluster has elected no leader"
            time.sleep(0.05)
        yield servers
    finally:
        for server in servers:
            server.kill()


def _whole(server: NatsServer, size: int) -> bool:
    """Returns true if this server knows the cluster's leader and all other servers, and all are up to date."""
    meta = server.jetstream().get("meta_cluster") or {}
    fine = all(replica["current"] and not replica.get("offline") for replica in meta.get("replicas") or ())
    return fine and bool(meta.get("leader")) and meta.get("cluster_size") == size
