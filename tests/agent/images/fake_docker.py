"""Stand-in for Docker with a registry behind it, for tests without root. The host tests use the real programs."""

import contextlib
import json
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import ThreadingUnixStreamServer
from typing import Any


def digest_of(version: int) -> str:
    return f"sha256:{version:064x}"


class FakeDocker:
    def __init__(self, socket: Path) -> None:
        self.socket = socket
        self.containers: dict[str, Any] = {}
        self.images: dict[str, Any] = {}
        self.tags: dict[str, int | tuple[int, str]] = {}
        """For each tag in the registry, its version or an error's status and message."""
        self.lookups: list[tuple[str, str | None]] = []
        """The tag and the login of each request to the registry."""

    def run(self, name: str, image: str, version: int = 1, status: str = "running") -> None:
        image_id = f"id-{version}"
        self.images.setdefault(image_id, {"RepoDigests": [f"{image}@{digest_of(version)}"]})
        state = {"Status": status, "Running": status == "running"}
        self.containers[name] = {"Id": name, "Image": image_id, "State": state, "Config": {"Image": image}}

    def respond(self, path: str, login: str | None) -> tuple[int, object]:
        kind, _, name = path.partition("?")[0].removesuffix("/json").lstrip("/").partition("/")
        if kind == "distribution":
            self.lookups.append((name, login))
            tag = self.tags[name]
            if isinstance(tag, int):
                return 200, {"Descriptor": {"digest": digest_of(tag)}}
            return tag[0], {"message": tag[1]}
        if "/libpod/manifests/" in path:
            return 200, {}  # Podman's response for a tag without an index
        if kind == "containers" and not name:
            return 200, list(self.containers.values())
        found = (self.images if kind == "images" else self.containers).get(name)
        return (200, found) if found else (404, {"message": "not found"})


@contextlib.contextmanager
def fake_docker(socket: Path) -> Iterator[FakeDocker]:
    docker = FakeDocker(socket)

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            status, document = docker.respond(self.path, self.headers["X-Registry-Auth"])
            with contextlib.suppress(ConnectionError):
                self.wfile.write(f"HTTP/1.0 {status} -\r\n\r\n{json.dumps(document)}".encode())

    class Server(ThreadingUnixStreamServer):
        request_queue_size = 1024

    with Server(str(socket), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.02,)).start()
        try:
            yield docker
        finally:
            server.shutdown()
