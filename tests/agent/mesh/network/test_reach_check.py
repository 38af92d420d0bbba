"""Tests a check of an address against servers on the loopback address: what each kind of failure is called."""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import socket
import ssl
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from agent.core.ops.endpoint import parse_endpoint
from agent.mesh.network import reach_check
from agent.mesh.network.reach_check import check_endpoint


@contextlib.asynccontextmanager
async def served(answer: bytes | None, tls: ssl.SSLContext | None = None) -> AsyncIterator[int]:
    """Yields the port of a server that gives this answer; None: it never answers."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(ConnectionError):
            if answer is not None and await reader.read(2**16):
                writer.write(answer)
                await writer.drain()
                writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0, ssl=tls)
    try:
        yield server.sockets[0].getsockname()[1]
    finally:
        server.close()


def check(form: str, answer: bytes | None, tls: ssl.SSLContext | None = None, limit_s: float = 5.0) -> Any:
    async def run() -> Any:
        async with served(answer, tls) as port:
            return await check_endpoint(parse_endpoint(form.format(port)), limit_s)

    return asyncio.run(run())


@pytest.mark.parametrize(
    ("form", "answer", "result", "detail"),
    [
        ("127.0.0.1:{}", b"", "open", None),
        ("http://127.0.0.1:{}/", b"HTTP/1.1 204 \x1b[31m\r\n", "open", "204 No Content"),
        ("http://127.0.0.1:{}/", b"HTTP/1.1 301 Moved\r\nLocation: x\r\n", "open", "301 Moved Permanently"),
        ("http://127.0.0.1:{}/", b"HTTP/1.1 503 x\r\n\r\nsecret", "http", "503 Service Unavailable"),
        ("http://127.0.0.1:{}/", b"SSH-2.0-x\r\n", "http", "answers, but not in HTTP"),
        ("http://127.0.0.1:{}/", b"x" * 20_000, "http", "answers, but not in HTTP"),
        ("http://127.0.0.1:{}/", b"", "http", "closed the connection without an answer"),
        ("tls://127.0.0.1:{}", b"no TLS here, go away\n", "tls", "answers, but not in TLS"),
    ],
)
def test_answer_gives_the_result(form: str, answer: bytes, result: str, detail: str | None) -> None:
    row = check(form, answer)
    assert (row["result"], row["address"]) == (result, "127.0.0.1")
    assert row["detail"] == detail or (detail is not None and detail in row["detail"])


def test_server_without_an_answer_times_out() -> None:
    row = check("http://127.0.0.1:{}/", None, limit_s=0.2)
    assert (row["result"], row["detail"]) == ("timeout", "connected, but no answer to the HTTP request")
    row = check("tls://127.0.0.1:{}", None, limit_s=0.2)
    assert (row["result"], row["detail"]) == ("tls", "no answer to the TLS handshake")


def test_closed_port_refuses_and_full_queue_times_out() -> None:
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        endpoint = parse_endpoint(f"127.0.0.1:{bound.getsockname()[1]}")
        assert asyncio.run(check_endpoint(endpoint))["result"] == "refused"
        bound.listen(0)
        with contextlib.ExitStack() as waiting:
            for _ in range(3):  # the kernel drops further connections
                client = waiting.enter_context(socket.socket())
                client.setblocking(False)
                client.connect_ex(bound.getsockname())
            row = asyncio.run(check_endpoint(endpoint, 0.3))
    assert (row["result"], row["address"], row["detail"]) == ("timeout", "127.0.0.1", "no answer")


def test_name_is_looked_up_on_this_host(monkeypatch: pytest.MonkeyPatch) -> None:
    def resolve(host: str, *_: Any, **__: Any) -> list[Any]:
        if host == "nowhere":
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [(0, 0, 0, "", (address, 0)) for address in ("127.0.0.2", "127.0.0.1")]

    monkeypatch.setattr(reach_check.socket, "getaddrinfo", resolve)
    row = check("db:{}", b"")
    assert (row["result"], row["address"], row["addresses"]) == (
        "open",
        "127.0.0.1",
        ["127.0.0.2", "127.0.0.1"],
    )
    assert row["detail"] == "127.0.0.2: connection refused"
    row = check("nowhere:{}", b"")
    assert (row["result"], row["address"]) == ("no_name", None) and "not known" in row["detail"]


def test_certificate_is_checked(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "localhost")])
    now = datetime.datetime.now(datetime.UTC)
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(1)
        .not_valid_before(now - datetime.timedelta(days=1))
        .not_valid_after(now + datetime.timedelta(days=10, hours=1))
        .add_extension(x509.SubjectAlternativeName([x509.DNSName("localhost")]), critical=False)
        .sign(key, hashes.SHA256())
    )
    pem, plain = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8
    (tmp_path / "cert").write_bytes(certificate.public_bytes(pem))
    (tmp_path / "key").write_bytes(key.private_bytes(pem, plain, serialization.NoEncryption()))
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    tls.load_cert_chain(tmp_path / "cert", tmp_path / "key")

    row = check("https://localhost:{}/", b"HTTP/1.1 200 OK\r\n", tls)
    assert row["result"] == "tls" and "signed certificate" in row["detail"]
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "cert"))
    row = check("https://localhost:{}/", b"HTTP/1.1 200 OK\r\n", tls)
    assert (row["result"], row["detail"]) == ("open", "200 OK; certificate valid for 10 days")
    row = check("https://127.0.0.1:{}/", b"HTTP/1.1 200 OK\r\n", tls)
    assert row["result"] == "tls" and "IP address mismatch" in row["detail"]
