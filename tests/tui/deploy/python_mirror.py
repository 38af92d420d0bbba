"""A mirror of Python builds on 127.0.0.1, and a small archive that passes for one of them."""

import hashlib
import io
import json
import tarfile
import threading
from base64 import b64encode
from collections.abc import Mapping
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from tui.deploy.bundle.python_builds import SOURCE

LOGIN = "ops1", "p:ss/w"


def elf(machine: int = 62, more: bytes = b"") -> bytes:
    """Returns the head of a program for that processor."""
    return b"\x7fELF" + bytes(14) + machine.to_bytes(2, "little") + more


def python_files(number: str = "3.15.9", program: bytes | None = None) -> dict[str, bytes]:
    """Returns the files of a Python build, each with a few bytes."""
    minor = number.rpartition(".")[0]
    return {
        "python/bin/python3": program or elf(),
        "python/bin/pip3": b"pip",
        f"python/include/python{minor}/patchlevel.h": f'#define PY_VERSION  "{number}"\n'.encode(),
        f"python/lib/python{minor}/os.py": b"",
        f"python/lib/python{minor}/test/test_os.py": b"",
        f"python/lib/python{minor}/tkinter/__init__.py": b"",
        f"python/lib/libpython{minor}.so.1.0": b"",
        f"python/lib/python{minor}/lib-dynload/_ssl.so": b"\x7fELF libssl.so.3\0",
        "python/lib/libssl.so.3": b"",
        "python/lib/libgomp.so.1": b"",
    }


def archive_of(files: Mapping[str, bytes]) -> bytes:
    """Returns a .tar.gz with these files, all executable."""
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w:gz") as archive:
        for name, data in files.items():
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode = len(data), 0o755
            archive.addfile(entry, io.BytesIO(data))
    return packed.getvalue()


def build_list(archive: bytes, number: str = "3.15.9", **more: Any) -> dict[str, Any]:
    """Returns a list in uv's format that has one build for x86_64 with glibc."""
    major, minor, patch = map(int, number.split("."))
    entry = {
        "name": "cpython",
        "arch": {"family": "x86_64", "variant": None},
        "os": "linux",
        "libc": "gnu",
        "major": major,
        "minor": minor,
        "patch": patch,
        "prerelease": "",
        "variant": None,
        "url": f"{SOURCE}/20260101/cpython-{number}%2B20260101-x86_64-unknown-linux-gnu-install_only.tar.gz",
        "sha256": hashlib.sha256(archive).hexdigest(),
    }
    return {f"cpython-{number}-linux-x86_64-gnu": {**entry, **more}}


class PythonMirror:
    """A server that wants a login, and serves one file below every folder. Use as a context manager."""

    def __init__(self, data: bytes) -> None:
        self.asked: list[str] = []
        login = f"Basic {b64encode(':'.join(LOGIN).encode()).decode()}"

        class Handler(BaseHTTPRequestHandler):
            def do_GET(handler) -> None:
                self.asked.append(handler.path)
                allowed = handler.headers.get("Authorization") == login
                handler.send_response(200 if allowed else 401)
                handler.end_headers()
                handler.wfile.write(data if allowed else b"")

            def log_message(handler, *_: Any) -> None:
                pass

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.port = self._server.server_port
        self.url = f"http://ops1:p%3Ass%2Fw@127.0.0.1:{self.port}/builds"

    def __enter__(self) -> PythonMirror:
        threading.Thread(target=self._server.serve_forever, daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._server.shutdown()
        self._server.server_close()


def use_list(folder: Path, builds: Mapping[str, Any]) -> str:
    """Writes a list of builds and returns its path, for UV_PYTHON_DOWNLOADS_JSON_URL."""
    path = folder / "builds.json"
    path.write_text(json.dumps(builds))
    return str(path)
