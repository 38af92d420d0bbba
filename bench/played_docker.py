"""A Docker engine with any number of healthy Compose containers, whose responses are as large as Docker's."""

import contextlib
import hashlib
import json
import socketserver
import threading
import time
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any
from urllib.parse import unquote

SERVICES_PER_PROJECT = 5
REGISTRY = "127.0.0.1:5000"


class PlayedDocker(socketserver.ThreadingUnixStreamServer):
    """Serves one container for each of `pids` in a background thread, until the process exits."""

    daemon_threads = True
    request_queue_size = 4096

    def __init__(self, socket: Path, pids: list[int]) -> None:
        containers = [_container(number, pid) for number, pid in enumerate(pids)]
        documents: dict[str, object] = {
            "/_ping": "OK",
            "/info": {"Swarm": {"LocalNodeState": "inactive"}},
            "/containers/json": [_summary(container) for container in containers],
        }
        for container in containers:
            documents |= _documents_of(container)
        bodies = {path: json.dumps(document).encode() for path, document in documents.items()}

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                body = bodies.get(unquote(self.path.partition("?")[0]).removeprefix("/v1.41"))
                self.send_response(404 if body is None else 200)
                self.send_header("Api-Version", "1.41")
                self.send_header("Content-Length", str(len(body or b"")))
                self.end_headers()
                with contextlib.suppress(BrokenPipeError):  # the agent reads only the head of a ping
                    self.wfile.write(body or b"")

            def log_message(self, *_: object) -> None:
                """Logs nothing."""

        super().__init__(str(socket), Handler)
        threading.Thread(target=self.serve_forever, daemon=True).start()


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()


def _documents_of(container: dict[str, Any]) -> dict[str, object]:
    tag = container["Config"]["Image"]
    digest = f"sha256:{_digest(tag)}"
    image = {
        "Id": container["Image"],
        "RepoTags": [tag],
        "RepoDigests": [f"{tag.rpartition(':')[0]}@{digest}"],
    }
    return {
        f"/containers/{container['Id']}/json": container,
        f"/images/{container['Image']}/json": image,
        f"/images/{tag}/json": image,
        f"/distribution/{tag}/json": {"Descriptor": {"digest": digest}},
    }


def _container(number: int, pid: int) -> dict[str, Any]:
    """Returns the result of inspecting a container, about 9 kB. Every second container has a health check."""
    project = f"project{number // SERVICES_PER_PROJECT}"
    name = f"{project}-app{number}-1"
    started = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() - 3 * 3600))
    state = {"Status": "running", "Running": True, "Pid": pid, "ExitCode": 0, "StartedAt": started}
    if number % 2:
        probe = {"Start": started, "End": started, "ExitCode": 0, "Output": "ok\n"}
        state["Health"] = {"Status": "healthy", "FailingStreak": 0, "Log": [probe] * 5}
    labels = {
        "com.docker.compose.project": project,
        "com.docker.compose.service": f"app{number}",
        "com.docker.compose.config-hash": _digest(f"config {name}"),
        "com.docker.compose.oneoff": "False",
        **_filler("org.example.label", 12),
    }
    ports = {"80/tcp": [{"HostIp": "", "HostPort": str(8000 + number)}]}
    return {
        "Id": _digest(name),
        "Name": f"/{name}",
        "Created": started,
        "Image": f"sha256:{_digest(f'image {name}')}",
        "State": state,
        "RestartCount": 0,
        "Config": {"Image": f"{REGISTRY}/app{number}:1", "Labels": labels, **_filler("Config", 30)},
        "HostConfig": {"RestartPolicy": {"Name": "always"}, "PortBindings": ports, **_filler("Limit", 80)},
        "GraphDriver": {"Data": {"UpperDir": f"/var/lib/docker/overlay2/{_digest(f'layer {name}')}/diff"}},
        "NetworkSettings": {"Networks": {f"{project}_default": _filler("Network", 15)}},
        **_filler("Path", 15),
    }


def _summary(container: dict[str, Any]) -> dict[str, object]:
    """Returns a container's entry in the list of containers, about 2 kB."""
    return {
        "Id": container["Id"],
        "Names": [container["Name"]],
        "Image": container["Config"]["Image"],
        "ImageID": container["Image"],
        "Labels": container["Config"]["Labels"],
        "State": "running",
        "Status": "Up 3 hours (healthy)" if "Health" in container["State"] else "Up 3 hours",
        "NetworkSettings": container["NetworkSettings"],
    }


def _filler(prefix: str, count: int) -> dict[str, str]:
    """Returns entries that stand for the many fields which the agent doesn't use."""
    return {f"{prefix}{number}": _digest(str(number))[:36] for number in range(count)}
