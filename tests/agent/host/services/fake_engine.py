"""Stand-in for a container engine: the Docker API for one container, as Podman answers it. The host tests use a real one."""

import asyncio
import contextlib
import json
import time
from collections.abc import AsyncIterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

ID = "ab" * 32


def now() -> str:
    return datetime.fromtimestamp(time.time(), UTC).isoformat().replace("+00:00", "Z")


class FakeEngine:
    """One container named `box`, and the requests about it."""

    def __init__(self) -> None:
        self.state: dict[str, Any] = {
            "Status": "running", "Running": True, "Pid": 77, "ExitCode": 0,
            "StartedAt": "2026-01-02T03:04:05.123456789Z", "FinishedAt": "0001-01-01T00:00:00Z",
        }  # fmt: skip
        self.status_text = ""
        """Text in the list of containers, such as `Up 3 hours`."""
        self.created: str | None = None
        self.conmon_pid_file: Path | None = None
        self.policy = "no"
        self.restarts = 0
        self.labels: dict[str, str] = {}
        self.others: dict[str, dict[str, Any]] = {}
        """Further containers by id."""
        self.refusing: set[str] = set()
        """Ids of the further containers for which every command fails."""
        self.asked: list[str] = []
        """Commands about the container."""
        self.targets: list[str] = []
        """All requests: path and query."""
        self.may_stop = asyncio.Event()
        """Clear while the container takes its time to stop."""
        self.may_stop.set()
        self.may_start = asyncio.Event()
        self.may_start.set()
        self.stop_code = 137
        self.is_silent = False
        """True while questions end without an answer."""
        self.past_events_s = 0.0
        """Time that it takes to tell past events."""
        self.log = [(1, b"2026-01-02T03:04:05.5Z ready\n"), (2, b"2026-01-02T03:04:06Z \x1b[31mbad\n")]
        """Lines of both outputs. While there is none, a log that is followed has no HTTP head."""
        self.events: asyncio.Queue[dict[str, Any]] = asyncio.Queue()
        self.past_events: list[dict[str, Any]] = []

    def tell(self, action: str, **attributes: str) -> None:
        event = {
            "Type": "container",
            "Action": action,
            "timeNano": time.time_ns(),
            "Actor": {"Attributes": {"name": "box", **attributes}},
        }
        self.past_events.append(event)
        self.events.put_nowait(event)

    def starts(self) -> None:
        self.state |= {"Status": "running", "Running": True, "Pid": 78, "ExitCode": 0, "StartedAt": now()}
        self.tell("start")

    def ends(self, code: int) -> None:
        self.state |= {"Status": "exited", "Running": False, "Pid": 0, "ExitCode": code, "FinishedAt": now()}
        self.tell("die", exitCode=str(code))

    def inspected(self) -> dict[str, Any]:
        policy = {"RestartPolicy": {"Name": self.policy, "MaximumRetryCount": 0}}
        return {
            "Id": ID,
            "Name": "/box",
            "Created": self.created,
            "State": self.state,
            "RestartCount": self.restarts,
            "HostConfig": policy,
            "Config": {"Tty": False, "Labels": self.labels},
        }

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(ConnectionError, asyncio.IncompleteReadError):
            head = (await reader.readuntil(b"\r\n\r\n")).decode()
            method, target, _ = head.split(" ", 2)
            self.targets.append(target)
            path = target.partition("?")[0].removeprefix("/v1.41")
            if path == "/events" and "until=" in target:
                await asyncio.sleep(self.past_events_s)
                writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
                writer.writelines(json.dumps(event).encode() + b"\n" for event in self.past_events)
            elif path == "/events":
                first = await self.events.get()  # Podman sends no head before the first event
                writer.write(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n")
                self._chunk(writer, json.dumps(first).encode() + b"\n")
                while True:
                    self._chunk(writer, json.dumps(await self.events.get()).encode() + b"\n")
                    await writer.drain()
            elif path.endswith("/logs"):
                while "follow=1" in target and not self.log:  # noqa: ASYNC110
                    await asyncio.sleep(0.01)
                writer.write(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n")
                for stream, text in self.log:
                    frame = bytes([stream, 0, 0, 0]) + len(text).to_bytes(4, "big") + text
                    self._chunk(writer, frame[:5])  # a frame may come in pieces
                    self._chunk(writer, frame[5:])
                writer.write(b"0\r\n\r\n")
            elif not self.is_silent:
                await self._answer(writer, method, path)
            await writer.drain()
        writer.close()

    @staticmethod
    def _chunk(writer: asyncio.StreamWriter, data: bytes) -> None:
        writer.write(f"{len(data):x}\r\n".encode() + data + b"\r\n")

    async def _answer(self, writer: asyncio.StreamWriter, method: str, path: str) -> None:
        status, body, header = "200 OK", b"", ""
        if path == "/_ping":
            body, header = b"OK", "Api-Version: 1.41\r\n"
        elif path == "/containers/json":
            box = {"Id": ID, "Names": ["/box"], "State": self.state["Status"], "Status": self.status_text}
            body = json.dumps([box, *({"Id": other} for other in self.others)]).encode()
        elif method == "GET" and path.split("/")[-2] in self.others:
            body = json.dumps(self.others[path.split("/")[-2]]).encode()
        elif method == "POST" and path.split("/")[-2] in self.others.keys() - self.refusing:
            self.others[path.split("/")[-2]]["State"]["Pid"] += 1
            status = "204 No Content"
        elif path in ("/containers/box/json", f"/containers/{ID}/json"):
            body = json.dumps(self.inspected()).encode()
        elif path.endswith(f"/libpod/containers/{ID}/json") and self.conmon_pid_file:
            body = json.dumps({"ConmonPidFile": str(self.conmon_pid_file)}).encode()
        elif method == "POST" and path.startswith(f"/containers/{ID}/"):
            verb = path.rpartition("/")[2]
            self.asked.append(verb)
            status = "204 No Content"
            if verb == "unpause":
                self.state["Status"] = "running"
                self.tell("unpause")
            elif self.state["Status"] == "paused":
                status, body = "500 Error", b'{"message":"box is paused"}'
            else:
                await self.carry_out(verb)
        else:
            status, body = "404 Not Found", b'{"cause":"no such container","message":"no such container"}'
        writer.write(f"HTTP/1.1 {status}\r\n{header}Content-Length: {len(body)}\r\n\r\n".encode() + body)

    async def carry_out(self, verb: str) -> None:
        if verb in ("stop", "restart"):
            self.tell("kill", signal="15")
            await self.may_stop.wait()
            self.ends(self.stop_code)
            self.tell("stop")
        if verb in ("start", "restart"):
            await self.may_start.wait()
            self.starts()
        if verb == "kill":
            self.tell("kill", signal="9")
            self.ends(137)


@contextlib.asynccontextmanager
async def container_engine(
    place: Path, monkeypatch: pytest.MonkeyPatch, timeout_s: float = 60, name: str = "podman"
) -> AsyncIterator[FakeEngine]:
    there = FakeEngine()
    server = await asyncio.start_unix_server(there.serve, place / f"{name}.sock")
    monkeypatch.setenv("DOCKER_HOST", f"unix://{place}/{name}.sock")
    monkeypatch.setenv("DBUS_SYSTEM_BUS_ADDRESS", f"unix:path={place}/no-systemd")
    try:
        async with asyncio.timeout(timeout_s):
            yield there
    finally:
        server.close()
