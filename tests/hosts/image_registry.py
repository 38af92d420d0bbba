"""A real container registry for the test hosts, behind a proxy that records requests and injects faults."""

import contextlib
import ctypes
import gzip
import hashlib
import http.client
import io
import json
import socket
import subprocess
import tarfile
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import cache, partial
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import ThreadingTCPServer
from typing import Any, Literal, NamedTuple

from tests.hosts.downloads import registry_programs
from tests.hosts.nspawn_hosts import HostNetwork
from tests.waiting import wait_until

PUBLIC = "10.98.0.1:5000"
PRIVATE = "10.98.0.1:5001"
"""Serves the same images, but only after a login."""
LOGIN = "deploy"
PASSWORD = "lab-registry-password"
PASSWORD_HASH = "$2b$04$Zu5SK59J0/sBQCqQtzJv0OgAEzRwGo/kDT1is0t6tTWj9XoAlLFMa"
OCI = "application/vnd.oci.image."

Mode = Literal["ok", "sick", "crash", "migrate", "moved"]
"""`sick` fails its health check, `migrate` also makes the data unusable for other versions, `moved` has a new VOLUME."""
START = """\
trap 'exit 0' TERM; mkdir -p /www /data; echo {version} >/www/index.html; echo "{name} {version} starts"
case {mode} in
  migrate) touch /data/schema-2 ;;
  crash) sleep 3; echo "FATAL: setting LISTEN is gone"; exit 1 ;;
  *) [ -e /data/schema-2 ] && echo "FATAL: the data is of a newer version" && exit 1 ;;
esac
case {mode} in sick|migrate) rm /www/index.html ;; esac
httpd -p ${{PORT:-80}} -h /www; while :; do sleep 3600 & wait $!; done
"""


class Request(NamedTuple):
    client: str
    registry: str
    method: str
    path: str
    has_login: bool


class Registry:
    """The images of PUBLIC and PRIVATE, and the requests that hosts have sent to them."""

    def __init__(self, network: HostNetwork) -> None:
        self.requests: list[Request] = []
        self.fault: Literal["429", "hang", None] = None
        """The response of PUBLIC to requests for a manifest."""
        self._network = network
        self._proxies: dict[str, ThreadingTCPServer] = {}

    def release(self, name: str, version: int | str, mode: Mode = "ok", *, arm: int | None = 1) -> str:
        """Moves the tag `NAME:latest`, and returns its digest.

        Another `arm` changes only the image for arm64. With None, the tag is a single image without an index.
        """
        layer = self._put_blob(name, "layer.v1.tar+gzip", gzip.compress(_busybox_layer(), 1, mtime=0))
        manifests = []
        for architecture, build in (("amd64", 1), ("arm64", arm)):
            platform = {"os": "linux", "architecture": architecture}
            settings = {
                "Cmd": ["sh", "-c", START.format(name=name, version=version, mode=mode)],
                "Env": ["PATH=/bin", f"BUILD={build}"],
                "Volumes": {"/store" if mode == "moved" else "/data": {}},
                "Labels": {"org.opencontainers.image.version": str(version)},
            }
            rootfs = {"type": "layers", "diff_ids": [_digest(_busybox_layer())]}
            document = {**platform, "created": "2026-01-01T00:00:00Z", "config": settings, "rootfs": rootfs}
            config = self._put_blob(name, "config.v1+json", json.dumps(document).encode())
            tag = "latest" if arm is None else None
            manifest = self._put_manifest(name, "manifest.v1+json", tag, config=config, layers=[layer])
            if arm is None:
                return manifest["digest"]
            manifests.append(manifest | {"platform": platform})
        return self._put_manifest(name, "index.v1+json", "latest", manifests=manifests)["digest"]

    def delete(self, name: str, digest: str) -> None:
        """Deletes a release and its tag."""
        self._send("DELETE", f"/v2/{name}/manifests/{digest}")

    def listen(self, address: str) -> None:
        def bind() -> ThreadingTCPServer:
            with Path("/run/netns", self._network.name).open() as namespace:
                assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0
            host, _, port = address.partition(":")
            return _Server((host, int(port)), partial(_Proxy, self, address))

        with ThreadPoolExecutor(1) as thread:  # only this thread enters the hosts' network
            self._proxies[address] = thread.submit(bind).result()
        threading.Thread(target=self._proxies[address].serve_forever, daemon=True).start()

    def stop_listening(self, address: str) -> None:
        self._proxies[address].shutdown()
        self._proxies[address].server_close()

    def socket_of(self, address: str) -> Path:
        return self._network.folder / f"{address.partition(':')[2]}.sock"

    def connect(self, address: str) -> contextlib.closing[http.client.HTTPConnection]:
        """Connects to the registry behind the proxy at `address`."""
        connection = http.client.HTTPConnection(address)
        connection.sock = socket.socket(socket.AF_UNIX)
        connection.sock.connect(str(self.socket_of(address)))
        return contextlib.closing(connection)

    def _send(self, method: str, path: str, data: bytes = b"", kind: str = "application/octet-stream") -> str:
        """Sends a request that has to succeed, and returns the response's `Location`."""
        with self.connect(PUBLIC) as connection:
            connection.request(method, path, data, {"Content-Type": kind})
            response = connection.getresponse()
            assert response.status < 300, response.read()
            return response.getheader("Location", "")

    def _put_blob(self, name: str, kind: str, data: bytes) -> dict[str, Any]:
        upload = self._send("POST", f"/v2/{name}/blobs/uploads/")
        self._send("PUT", f"{upload}&digest={_digest(data)}", data)
        return {"mediaType": OCI + kind, "digest": _digest(data), "size": len(data)}

    def _put_manifest(self, name: str, kind: str, tag: str | None, **parts: object) -> dict[str, Any]:
        data = json.dumps({"schemaVersion": 2, "mediaType": OCI + kind, **parts}).encode()
        self._send("PUT", f"/v2/{name}/manifests/{tag or _digest(data)}", data, OCI + kind)
        return {"mediaType": OCI + kind, "digest": _digest(data), "size": len(data)}


class _Server(ThreadingTCPServer):
    allow_reuse_address = True
    daemon_threads = True


class _Proxy(BaseHTTPRequestHandler):
    def __init__(self, registry: Registry, address: str, *arguments: Any) -> None:
        self._registry = registry
        self._address = address
        super().__init__(*arguments)

    def handle(self) -> None:
        with contextlib.suppress(ConnectionError):
            if self.connection.recv(1, socket.MSG_PEEK) == b"\x16":  # engines try TLS first
                self.connection.recv(1 << 16)
                self.wfile.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")
            else:
                super().handle()

    def do_GET(self) -> None:
        registry = self._registry
        has_login = "Authorization" in self.headers
        registry.requests.append(
            Request(self.client_address[0], self._address, self.command, self.path, has_login)
        )
        fault = registry.fault if self._address == PUBLIC and "/manifests/" in self.path else None
        if fault == "hang":
            self.rfile.read()
        elif fault == "429":
            body = json.dumps({"errors": [{"code": "TOOMANYREQUESTS", "message": "slow down"}]}).encode()
            self._respond(429, [("Content-Type", "application/json"), ("Retry-After", "1")], body)
        else:
            headers = {name: ", ".join(self.headers.get_all(name, ())) for name in self.headers}
            with registry.connect(self._address) as connection:
                connection.request(self.command, self.path, headers=headers)
                response = connection.getresponse()
                self._respond(response.status, response.getheaders(), response.read())

    def do_HEAD(self) -> None:
        self.do_GET()

    def _respond(self, status: int, headers: list[tuple[str, str]], body: bytes) -> None:
        self.send_response_only(status)
        for name, value in headers:
            self.send_header(name, value)
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)


@contextlib.contextmanager
def running_registry(network: HostNetwork) -> Iterator[Registry]:
    registry = Registry(network)
    passwords = network.folder / "htpasswd"
    passwords.write_text(f"{LOGIN}:{PASSWORD_HASH}\n")
    storage = {"filesystem": {"rootdirectory": str(network.folder / "registry")}, "delete": {"enabled": True}}
    with contextlib.ExitStack() as cleanup:
        for address in (PUBLIC, PRIVATE):
            path = registry.socket_of(address)
            settings = {"version": "0.1", "storage": storage, "http": {"net": "unix", "addr": str(path)}}
            if address == PRIVATE:
                settings["auth"] = {"htpasswd": {"realm": "lab", "path": str(passwords)}}
            path.with_suffix(".yml").write_text(json.dumps(settings))
            log = cleanup.enter_context(path.with_suffix(".log").open("w"))
            command = [registry_programs() / "usr/bin/docker-registry", "serve", path.with_suffix(".yml")]
            process = cleanup.enter_context(subprocess.Popen(command, stdout=log, stderr=log))
            cleanup.callback(process.kill)
            wait_until(path.exists, path.with_suffix(".log").read_text, 60)
            registry.listen(address)
            cleanup.callback(registry.stop_listening, address)
        yield registry


@cache
def _busybox_layer() -> bytes:
    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode="w") as tar:
        tar.add(next(registry_programs().glob("**/bin/busybox")), "bin/busybox")
        for name in ("sh", "sleep", "httpd", "wget", "cat", "ls", "mkdir", "rm", "touch", "ip"):
            link = tarfile.TarInfo(f"bin/{name}")
            link.type = tarfile.SYMTYPE
            link.linkname = "busybox"
            tar.addfile(link)
    return content.getvalue()


def _digest(data: bytes) -> str:
    return f"sha256:{hashlib.sha256(data).hexdigest()}"
