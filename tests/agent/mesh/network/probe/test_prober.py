"""Tests probes of TCP, HTTP and ping against servers on the loopback address."""

import asyncio
import contextlib
import gzip
import itertools
import re
import socket
import subprocess
import sys
import threading
import zlib
from collections.abc import Iterator
from typing import Any

import pytest

from agent.mesh.network.probe import Expectation, ProbeResult, ping, probe, resolve
from agent.protocol.ops.endpoint import parse_check_url, parse_endpoint
from tests.agent.mesh.network.probe.servers import OK, probed, served
from tests.needs import needs

HTTP = "http://127.0.0.1:{}/"
NO_HTTP = "the response is not HTTP"
HINTS = b"HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n"
OPEN_END = b"HTTP/1.1 200 OK\r\n\r\n"
CHUNKED = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"
ZIPPED = b"HTTP/1.1 200 OK\r\nContent-Encoding: gzip\r\n\r\n"
MIB = 2**20


def moved(location: str, status: int = 302) -> bytes:
    return f"HTTP/1.1 {status} x\r\nLocation: {location}\r\n\r\n".encode()


@pytest.mark.parametrize(
    ("answer", "result", "detail"),
    [
        (b"HTTP/1.1 204 \x1b[31m\r\n\r\n", "open", "204 No Content"),
        (b"HTTP/1.0 200 OK\n", "open", "200 OK"),
        (b"HTTP/1.1 200\r\nOdd Name : x\r\nTransfer-Encoding: identity\r\n\r\n", "open", "200 OK"),
        (moved("x", 301), "open", "301 Moved Permanently"),
        (b"HTTP/1.1 503 secret\r\n\r\nsecret", "http", "503 Service Unavailable"),
        (HINTS + b"HTTP/1.1 503 x\r\n\r\n", "http", "503 Service Unavailable"),
        (b"HTTP/1.1 100 Continue\r\n\r\n" + HINTS + OK, "open", "200 OK"),
        (HINTS, "http", "closed the connection without a response"),
        (b"HTTP/1.1 101 Switching Protocols\r\n\r\n", "http", NO_HTTP),
        (b"HTTP/1.1 5\r\n\r\n", "http", NO_HTTP),
        (b"HTTP/1.1 099 x\r\n\r\n", "http", NO_HTTP),
        (b"HTTP/1.1 20000\r\n\r\n", "http", NO_HTTP),
        (b"HTTP/1.1 200 O", "http", NO_HTTP),
        (b"\r\n\r\n", "http", NO_HTTP),
        (lambda _: [b"SSH-2.0-x\r\n", None], "http", NO_HTTP),
        (b"", "http", "closed the connection without a response"),
        (
            lambda _: itertools.repeat(HINTS * 100),
            "http",
            "the response headers are longer than 100 KiB",
        ),
        (
            b"HTTP/1.1 200 OK\r\n" + b"a: b\r\n" * 30_000,
            "http",
            "the response headers are longer than 100 KiB",
        ),
        (lambda _: [OPEN_END, None], "open", "200 OK"),
    ],
    ids=itertools.count(),
)
def test_first_answer_gives_the_result(answer: Any, result: str, detail: str) -> None:
    found = probed(HTTP, answer)
    assert (found.result, found.detail, found.address) == (result, detail, "127.0.0.1")


@pytest.mark.parametrize(
    ("answer", "result"),
    [
        (lambda _: [OPEN_END + b"all is w", b"ell", None], "open"),
        (CHUNKED + b"3\r\nwel\r\n1\r\nl\r\n0\r\n\r\n", "open"),
        (OPEN_END + b"x" * (MIB - 4) + b"well", "open"),
        (OPEN_END + b"x" * (MIB - 3) + b"well", "content"),
        (b"HTTP/1.1 200 well\r\nX: well\r\nContent-Length: 2\r\n\r\nnowell", "content"),
        (lambda _: itertools.chain([OPEN_END], itertools.repeat(b"x" * 50_000)), "content"),
        (
            lambda _: itertools.chain([CHUNKED], itertools.repeat(b"1;" + b"e" * 9000 + b"\r\nx\r\n")),
            "content",
        ),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nwe", "http"),
        (CHUNKED + b"zz\r\n", "http"),
        (ZIPPED + gzip.compress(b"x" * (MIB - 4) + b"well"), "open"),
        (ZIPPED + gzip.compress(b"x" * (MIB - 3) + b"well"), "content"),
        (ZIPPED + b"no gzip at all", "http"),
    ],
    ids=itertools.count(),
)
def test_text_counts_in_the_first_mib_of_the_body(answer: Any, result: str) -> None:
    assert probed(HTTP, answer, contains="well").result == result


@pytest.mark.parametrize(
    ("named", "used", "result"),
    [
        ("ISO-8859-1", "latin-1", "open"),
        ('"windows-1252"', "cp1252", "open"),
        ("iso-8859-1", "utf-8", "open"),
        ("iso-8859-99", "utf-8", "open"),
        ("koi8-r", "latin-1", "content"),
    ],
)
def test_text_is_found_in_the_character_set_of_the_answer(named: str, used: str, result: str) -> None:
    answer = f"HTTP/1.1 200 OK\r\nContent-Type: text/html; charset={named}\r\n\r\nViele Grüße".encode(used)
    assert probed(HTTP, answer, contains="Grüße").result == result


def test_named_statuses_replace_the_default() -> None:
    assert probed(HTTP, b"HTTP/1.1 401 x\r\n\r\n", statuses=(401,)).ok
    assert probed(HTTP, OK, statuses=(204, 401)).detail == "200 OK, not 204 or 401"
    assert probed(HTTP, moved("/", 301), statuses=(301,), redirects=5).ok


@pytest.mark.parametrize(("hops", "detail"), [(5, "200 OK"), (6, "more than 5 redirects")])
def test_five_redirects_are_followed(hops: int, detail: str) -> None:
    def answer(request: bytes) -> Iterator[bytes]:
        left = int(request.split()[1][1:])
        yield moved(str(left - 1)) if left else OK

    assert probed(f"{HTTP}{hops}", answer, redirects=5).detail == detail


def test_redirect_that_leads_nowhere_is_not_quoted() -> None:
    found = probed(HTTP, moved("ftp://secret/"), redirects=5)
    assert found.detail == "302 Found, to an address that can't be checked"


def test_secrets_go_only_to_their_own_origin() -> None:
    requests: list[bytes] = []

    async def run() -> ProbeResult:
        async with served(lambda request: [requests.append(request) or OK]) as other:

            def own(request: bytes) -> Iterator[bytes]:
                requests.append(request)
                yield moved(HTTP.format(other) if b"/next" in request else "/next")

            async with served(own) as port:
                expected = Expectation(secrets=(("Authorization", "Bearer ü".encode()),), redirects=5)
                return await probe(parse_check_url(HTTP.format(port)), 30, expected)

    assert asyncio.run(run()).ok
    assert ["Authorization: Bearer ü\r\n" in each.decode() for each in requests] == [True, True, False]
    assert probed(HTTP, OK, secrets=(("Authorization", b"two\nlines"),)).result == "unable"


def requests_for(*answers: bytes, **expected: Any) -> list[bytes]:
    """Returns the requests of a good probe that gets these answers, and then 200."""
    requests, left = list[bytes](), iter(answers)
    found = probed(
        HTTP, lambda request: [requests.append(request) or next(left, OK)], redirects=5, **expected
    )
    assert found.ok, found.detail
    return requests


@pytest.mark.parametrize(
    ("method", "status", "then"),
    [
        ("POST", 302, "GET"),
        ("POST", 307, "POST"),
        ("PUT", 301, "PUT"),
        ("PUT", 303, "GET"),
        ("GET", 308, "GET"),
    ],
)
def test_method_body_and_headers_follow_a_redirect_as_in_browsers(
    method: str, status: int, then: str
) -> None:
    headers = (("Content-Type", "text/plain"), ("host", "shop"), ("User-Agent", "mine"))
    first, second = requests_for(moved("/b", status), method=method, body="ü".encode(), headers=headers)
    assert first.decode() == (
        f"{method} / HTTP/1.1\r\nhost: shop\r\nUser-Agent: mine\r\nAccept: */*\r\nConnection: close\r\n"
        "Content-Length: 2\r\nContent-Type: text/plain\r\n\r\nü"
    )
    assert second.startswith(f"{then} /b HTTP/1.1\r\nhost: shop\r\nUser-Agent: mine".encode())
    assert (b"Content-" in second) == second.endswith("ü".encode()) == (then == method)


def test_head_waits_for_no_body_and_empty_post_has_a_length() -> None:
    assert probed(HTTP, lambda _: [b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n", None], method="HEAD").ok
    assert b"Content-Length: 0\r\n" in requests_for(method="POST")[0]


def setting(*cookies: str, to: str = "/") -> bytes:
    return moved("\r\n".join([to, *(f"set-cookie: {each}" for each in cookies)]))


def test_cookies_are_sent_back_until_they_are_replaced_or_deleted() -> None:
    requests = requests_for(
        setting(
            "a=1; Path=/; Expires=Fri, 01 Jan 2100 00:00:00 GMT",
            "b=2",
            "c=3",
            "odd=\x01",
            "long=" + "x" * 5000,
        ),
        setting("a=4", "b=; Max-Age=0", "c=x; expires=Thu, 01-Jan-1970 00:00:01 GMT", "old=new"),
        secrets=(("cookie", b"login=me; old=old"),),
    )
    assert [re.findall(rb"(?i)cookie: (.*)\r", each) for each in requests] == [
        [b"login=me; old=old"],
        [b"login=me; old=old; a=1; b=2; c=3"],
        [b"login=me; a=4; old=new"],
    ]


def test_cookies_and_host_header_stay_with_their_site() -> None:
    requests: list[bytes] = []

    async def run() -> ProbeResult:
        async with (
            served(lambda request: [requests.append(request) or OK]) as other,
            served(setting("a=1", to=f"http://localhost:{other}/")) as port,
        ):
            expected = Expectation(headers=(("Host", "shop"), ("X-A", "b")), redirects=1)
            return await probe(parse_check_url(HTTP.format(port)), 30, expected)

    assert asyncio.run(run()).ok
    assert [word in requests[0] for word in (b"a=1", b"shop", b"X-A: b")] == [False, False, True]


@pytest.mark.parametrize(
    ("answer", "detail"),
    [
        (OPEN_END + b"well", "200 OK"),
        (OPEN_END + b"well" + b"x" * MIB + b"closed", "200 OK"),
        (OPEN_END + b"well" + b"x" * 99_999 + b"closed", "with the text that must be absent"),
        (lambda _: [OPEN_END + b"well clo", b"sed", None], "with the text that must be absent"),
        (ZIPPED + gzip.compress(b"well closed"), "with the text that must be absent"),
        (
            ZIPPED.replace(b"gzip", b"deflate") + zlib.compress(b"well closed"),
            "with the text that must be absent",
        ),
        (ZIPPED.replace(b"gzip", b"br") + b"well", "compressed with br, which a check can't read"),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nwell", "truncated or malformed"),
        (OPEN_END, "without the expected text"),
        (OPEN_END + b"x" * MIB + b"well", "without the expected text in its first MiB; no more is read"),
    ],
    ids=itertools.count(),
)
def test_absent_text_needs_the_whole_first_mib(answer: Any, detail: str) -> None:
    found = probed(HTTP, answer, contains="well", absent="closed")
    assert str(found.detail).endswith(detail) and found.ok == (detail == "200 OK")


def test_page_that_stalls_does_not_prove_that_a_text_is_absent() -> None:
    assert probed(HTTP, lambda _: [OPEN_END, None], timeout_s=0.1, absent="x").result == "timeout"


@pytest.mark.parametrize(
    "named",
    [
        "<META CHARSET='latin1'>",
        '<meta http-equiv="Content-Type" content="text/html; charset=windows-1252">',
        '<?xml version="1.0" encoding="iso-8859-15"?>',
    ],
)
def test_character_set_may_be_named_in_the_page(named: str) -> None:
    page = OPEN_END + f"<title>Grüße</title>{named}".encode("latin-1")
    assert probed(HTTP, page, contains="Grüße").ok and not probed(HTTP, page, absent="Grüße").ok
    assert "try ASCII text" in str(probed(HTTP, OPEN_END + b"Gr&uuml;&szlig;e", contains="Grüße").detail)


@pytest.mark.parametrize(
    ("answer", "detail"),
    [
        (None, "connected, but no response to the HTTP request"),
        (lambda _: [b"HTTP/1.1 200 OK\r\nX: ", None], "connected, but no response to the HTTP request"),
        (lambda _: [OPEN_END, None], "200 OK, but the expected text didn't arrive in time"),
    ],
)
def test_answer_that_stalls_ends_at_the_time_limit(answer: Any, detail: str) -> None:
    results = (probed(HTTP, answer, timeout_s=timeout_s, contains="x") for timeout_s in (0.05, 0.5, 5))
    assert ("timeout", detail) in ((found.result, found.detail) for found in results)


def test_closed_port_refuses_and_full_queue_times_out() -> None:
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        endpoint = parse_endpoint(f"127.0.0.1:{bound.getsockname()[1]}")
        found = asyncio.run(probe(endpoint, 30))
        assert (found.result, found.no_connection) == ("refused", True)
        bound.listen(0)
        with contextlib.ExitStack() as waiting:
            for _ in range(3):  # the kernel drops further connections
                client = waiting.enter_context(socket.socket())
                client.setblocking(False)
                client.connect_ex(bound.getsockname())
            found = asyncio.run(probe(endpoint, 0.1))
    assert (found.result, found.address, found.detail) == ("timeout", "127.0.0.1", "no response")


def test_name_is_looked_up_on_this_host(monkeypatch: pytest.MonkeyPatch) -> None:
    def look_up(host: bytes, *_: Any, **__: Any) -> list[Any]:
        if host == b"nowhere":
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [(0, 0, 0, "", (address, 0)) for address in ("127.0.0.2", "127.0.0.1")]

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    found = probed("tcp://db:{}", b"")
    assert (found.result, found.address, found.addresses) == ("open", "127.0.0.1", ("127.0.0.2", "127.0.0.1"))
    assert str(found.detail).startswith("127.0.0.2: ")
    found = probed("tcp://nowhere:{}", b"")
    assert (found.result, found.address, found.detail) == ("no_name", None, "Name or service not known")
    assert probed("dns://db", b"", contains="127.0.0.1").ok
    assert probed("dns://db", b"", contains="127.0.0.3").result == "content"


def test_silent_name_server_costs_one_thread_for_a_name(monkeypatch: pytest.MonkeyPatch) -> None:
    release = threading.Event()
    monkeypatch.setattr(
        socket, "getaddrinfo", lambda *_, **__: release.wait() and [(0, 0, 0, "", ("127.0.0.1", 0))]
    )
    before = set(threading.enumerate())
    try:
        assert [asyncio.run(resolve("slow", 0.01)) for _ in range(3)] == [()] * 3
        assert probed("tcp://slow:{}", b"", timeout_s=0.01).result == "no_name"
        assert len(set(threading.enumerate()) - before) == 1
    finally:
        release.set()


IN_OWN_NETWORK = """
import asyncio, socket, subprocess, sys
from agent.protocol.ops.endpoint import parse_check_url
from agent.mesh.network.probe import probe
subprocess.run("ip link set lo up && ip addr add fe80::1/64 dev lo nodad", shell=True, check=True)
server = socket.create_server(("::", 80), family=socket.AF_INET6)
def show(*urls):
    print(*[asyncio.run(probe(parse_check_url(url), 30)).result for url in urls])
show("tcp://[fe80::1%lo]:80", "tcp://[fe80::1%none0]:80")
assert not {"h11", "agent.mesh.network.probe.tls"} & sys.modules.keys()
for groups in ("1 0", "0 0"):  # a raw socket, then one for ping
    open("/proc/sys/net/ipv4/ping_group_range", "w").write(groups)
    show("ping://127.0.0.1", "ping://[::1]", "ping://192.0.2.1")
open("/proc/sys/net/ipv4/icmp_echo_ignore_all", "w").write("1")
print(asyncio.run(probe(parse_check_url("ping://127.0.0.1"), 0.1)).result)
"""


@needs("ip", root=True)
@pytest.mark.slow
def test_ping_and_link_local_addresses_in_a_network_of_their_own() -> None:
    words = ["unshare", "-n", sys.executable, "-c", IN_OWN_NETWORK]
    if subprocess.run(
        ["unshare", "-n", "ip", "addr", "add", "::2", "dev", "lo"], capture_output=True
    ).returncode:
        pytest.skip("may not make a network with IPv6 here")
    done = subprocess.run(words, capture_output=True, text=True, timeout=120)
    assert done.stdout.splitlines() == ["open unreachable", *["open open unreachable"] * 2, "timeout"], (
        done.stderr
    )


@pytest.mark.real_time
@pytest.mark.parametrize(
    ("script", "result"),
    [
        ("exit 0", "open"),
        ("exit 1", "unreachable"),
        ("echo Operation not permitted; exit 2", "unable"),
        (None, "unable"),
    ],
)
def test_ping_without_the_right_to_a_socket_uses_the_program(
    script: str | None, result: str, tmp_path: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    def forbidden(*_: Any) -> None:
        raise PermissionError

    monkeypatch.setattr(ping, "Connection", forbidden)
    monkeypatch.setenv("PATH", str(tmp_path))
    if script:
        (tmp_path / "ping").write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / "ping").chmod(0o755)
    assert asyncio.run(probe(parse_check_url("ping://127.0.0.1"), 30)).result == result


def test_protocol_clients_are_not_loaded_before_they_are_needed() -> None:
    code = """
import sys
from agent.mesh.network.probe import dns_probe, http_probe
assert not {"h11", "agent.mesh.network.probe.dns_query"} & sys.modules.keys()
"""
    subprocess.run([sys.executable, "-c", code], check=True, timeout=60)


def test_tcp_probes_never_reach_the_server_program() -> None:
    with socket.create_server(("127.0.0.1", 0), backlog=200) as server:
        endpoint = parse_check_url(f"tcp://127.0.0.1:{server.getsockname()[1]}")

        async def probe_often() -> set[str]:
            return {(await probe(endpoint, 30)).result for _ in range(120)}

        assert asyncio.run(probe_often()) == {"open"}
        server.setblocking(False)
        accepted = 0
        with contextlib.suppress(BlockingIOError):
            while True:
                server.accept()[0].close()
                accepted += 1
    # The kernel completes the handshake of a probe whose process stalls for long enough.
    assert accepted < 20
