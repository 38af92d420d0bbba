"""Tests of downloads from an unreliable server on 127.0.0.1, and of the list of builds."""

import json
import os
import ssl
import threading
from collections.abc import Iterator
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock
from urllib.error import URLError

import pytest

from agent.system.home import Home
from discovery.errors import LocalError
from tests.tui.deploy.python_mirror import archive_of, build_list, python_files
from tui.deploy.bundle import python_builds
from tui.deploy.bundle.python_archive import KEPT, bundled_python, python_from
from tui.deploy.bundle.python_builds import (
    LIST,
    Build,
    choose_build,
    download,
    list_builds,
    open_url,
    read_builds,
)

ARCHIVE = archive_of(python_files())


def response(body: bytes = b"", status: int = 200, header: str = "Server: test") -> bytes:
    return f"HTTP/1.1 {status} Status\r\n{header}\r\n\r\n".encode() + body


TRANSIENT = {
    f"incomplete, with 50 of {len(ARCHIVE)} bytes": response(
        ARCHIVE[:50], header=f"Content-Length: {len(ARCHIVE)}"
    ),
    "incomplete, with 50 bytes": response(ARCHIVE[:50]),
    "incomplete, with 0 bytes": response(),
    "was interrupted": response(b"ff\r\nabc", header="Transfer-Encoding: chunked"),
    "hash is wrong": response(archive_of({"other": b""})),
    "so it was deleted": response(b"<html>"),
    "closed connection": b"",
    **{f"{status} Status": response(status=status) for status in (408, 429, 500, 503)},
}


class Server(HTTPServer):
    """Sends `responses` in order, and then the archive."""

    def __init__(self) -> None:
        self.responses: list[bytes] = []
        self.requests: list[tuple[str, str | None]] = []
        self.pauses: list[float] = []

        class Handler(BaseHTTPRequestHandler):
            def do_GET(handler) -> None:
                self.requests.append((handler.path, handler.headers["Authorization"]))
                handler.wfile.write(self.responses.pop(0) if self.responses else response(ARCHIVE))

        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.build = next(
            read_builds(json.dumps(build_list(ARCHIVE, url=f"{self.url}/python.tar.gz")).encode())
        )


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[Server]:
    for name in list(os.environ):
        if name.lower().endswith("_proxy") or name.startswith("UV_PYTHON"):
            monkeypatch.delenv(name)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    # Loading this machine's certificates would take most of each test's time.
    monkeypatch.setattr(ssl, "create_default_context", lambda: ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
    monkeypatch.setattr(python_builds, "trust", Mock())
    with Server() as server:
        monkeypatch.setattr(python_builds, "time", SimpleNamespace(sleep=server.pauses.append))
        threading.Thread(target=server.serve_forever, args=(0.005,), daemon=True).start()
        yield server
        server.shutdown()


@pytest.mark.parametrize("message", TRANSIENT, ids=range(len(TRANSIENT)))
def test_transient_failure_gets_three_attempts(server: Server, tmp_path: Path, message: str) -> None:
    server.responses = [TRANSIENT[message]] * 5
    with pytest.raises(LocalError, match=rf"{message}.*\(3 attempts\); .*--python"):
        download(server.build, tmp_path / "store")
    assert len(server.requests) == 3 and server.pauses == [1, 3]
    assert not [*(tmp_path / "store").iterdir()]
    assert download(server.build, tmp_path / "store").read_bytes() == ARCHIVE
    assert len(server.requests) == 6


@pytest.mark.parametrize("status", [401, 403, 404])
def test_refusal_is_not_retried(server: Server, tmp_path: Path, status: int) -> None:
    server.responses = [response(status=status)]
    with pytest.raises(LocalError, match=f"{status} Status; check"):
        download(server.build, tmp_path)


def test_local_errors_and_bad_certificates_are_not_retried(
    server: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(LocalError, match="No such file"):
        download(replace(server.build, url=str(tmp_path / "missing")), tmp_path)
    (tmp_path / "file").touch()
    with pytest.raises(LocalError, match="Not a directory"):
        download(server.build, tmp_path / "file/store")
    untrusted = URLError(ssl.SSLCertVerificationError(1, "untrusted"))
    monkeypatch.setattr("urllib.request.OpenerDirector.open", Mock(side_effect=untrusted))
    with pytest.raises(LocalError, match="untrusted"):
        download(server.build, tmp_path)
    assert not server.pauses


def test_cached_archive_is_used_unless_damaged(server: Server, tmp_path: Path) -> None:
    path = download(server.build, tmp_path)
    assert path.name == f"{server.build.sha256[:9]}-python.tar.gz"
    assert download(server.build, tmp_path) == path and len(server.requests) == 1
    path.write_bytes(b"damaged")
    assert download(server.build, tmp_path).read_bytes() == ARCHIVE


def test_truncation_is_noticed_without_a_hash(server: Server, tmp_path: Path) -> None:
    server.responses = [response(ARCHIVE[:-1])]
    for _ in range(2):
        assert download(replace(server.build, sha256=None), tmp_path).read_bytes() == ARCHIVE
    assert len(server.requests) == 2


def test_password_is_neither_redirected_nor_shown(server: Server) -> None:
    server.responses = [response(status=302, header="Location: /moved")]
    open_url(server.url.replace("//", "//a:b@") + "/first").close()
    assert server.requests == [("/first", "Basic YTpi"), ("/moved", None)]
    with pytest.raises(LocalError, match=r"^'\[bad': not an address"):
        open_url("http://a:secret@[bad")


def test_all_proxy_applies_and_a_mirror_replaces_only_the_default_source(
    server: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("all_proxy", server.url)
    monkeypatch.setenv("UV_PYTHON_INSTALL_MIRROR", f"{server.url}/mirror")
    download(server.build, tmp_path)
    assert server.requests == [(server.build.url, None)]


def test_list_of_builds_is_retried_and_must_have_a_build(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("UV_PYTHON_DOWNLOADS_JSON_URL", server.url)
    old_format = json.dumps(build_list(ARCHIVE, arch="aarch64")).encode()
    no_cpython = json.dumps(build_list(ARCHIVE, name="pypy")).encode()
    server.responses = [response(status=502), response(old_format), response(no_cpython)]
    assert [build.arch for build in list_builds()] == ["aarch64"]
    with pytest.raises(LocalError, match="lists no Python"):
        list_builds()


def test_newest_build_for_the_c_library_is_chosen() -> None:
    offers = [((3, 15, 9), "glibc"), ((3, 15, 10), "glibc"), ((3, 15, 11), "musl")]
    builds = [Build(version, "x86_64", libc, "", None, {}) for version, libc in offers]
    assert choose_build(builds, "x86_64", "glibc") is builds[1]


def test_shipped_list_is_reproduced(server: Server, capsys: pytest.CaptureFixture[str]) -> None:
    python_builds.main()
    assert capsys.readouterr().out == LIST.read_text()


def test_store_keeps_only_the_most_recently_used_packed_pythons(server: Server, tmp_path: Path) -> None:
    home = Home.open(tmp_path / "home")
    used = bundled_python(server.build, home, print).path
    assert [*used.parent.iterdir()] == [used]
    older = [used.with_name(f"{number}.tar.gz") for number in range(KEPT)]
    for seconds, path in enumerate([used, *older]):
        path.touch()
        os.utime(path, (seconds, seconds))
    bundled_python(server.build, home, print)
    (tmp_path / "new.tar.gz").write_bytes(archive_of(python_files("3.15.1")))
    new = python_from(tmp_path / "new.tar.gz", home).path
    assert {*used.parent.iterdir()} == {used, new, *older[2:]}


def test_request_has_a_timeout_trusted_roots_and_the_most_specific_proxy(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    build_opener = Mock()
    monkeypatch.setattr("urllib.request.build_opener", build_opener)
    monkeypatch.setenv("all_proxy", f"{server.url}/all")
    monkeypatch.setenv("http_proxy", f"{server.url}/http")
    open_url(server.url)
    proxy, https = build_opener.call_args.args
    assert (proxy.proxies["http"], proxy.proxies["https"]) == (f"{server.url}/http", f"{server.url}/all")
    assert https._context is python_builds.trust.call_args.args[0]
    assert build_opener().open.call_args.kwargs == {"timeout": python_builds.SOCKET_TIMEOUT_S}


def test_mirror_may_end_with_a_slash(server: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(python_builds, "SOURCE", server.url)
    monkeypatch.setenv("UV_PYTHON_INSTALL_MIRROR", f"{server.url}/mirror/")
    download(server.build, tmp_path)
    assert server.requests == [("/mirror/python.tar.gz", None)]


@pytest.mark.parametrize(("text", "value"), [("a-b = 'user'", "user"), ("", "system"), ("[broken", "system")])
def test_users_uv_settings_precede_the_systems(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, text: str, value: str
) -> None:
    monkeypatch.delenv("XDG_CONFIG_HOME", raising=False)
    monkeypatch.setattr(python_builds, "Path", lambda folder, name: tmp_path / Path(folder).name)
    (tmp_path / ".config").write_text(text)
    (tmp_path / "etc").write_text("a-b = 'system'")
    assert python_builds.uv_setting("a_b") == value


def test_build_for_an_unsupported_processor_is_skipped() -> None:
    assert list(read_builds(json.dumps(build_list(ARCHIVE, arch="riscv64")).encode())) == []
