"""Tests which addresses `qd reach` takes, and that nothing else than the address gets into a request."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.core.ops.endpoint import Endpoint, parse_endpoint
from discovery.errors import LocalError


@pytest.mark.parametrize(
    ("text", "endpoint", "header"),
    [
        ("db:5432", Endpoint("db", 5432), "db:5432"),
        ("[::1]:22", Endpoint("::1", 22), "[::1]:22"),
        ("tls://mail:993", Endpoint("mail", 993, "tls"), "mail:993"),
        ("https://Example.org", Endpoint("example.org", 443, "https", "/"), "example.org"),
        ("http://a:8080/x?y=1#z", Endpoint("a", 8080, "http", "/x?y=1"), "a:8080"),
        ("http://[::1]/é", Endpoint("::1", 80, "http", "/%C3%A9"), "[::1]"),
        ("bücher.example:1", Endpoint("xn--bcher-kva.example", 1), "xn--bcher-kva.example:1"),
    ],
)
def test_address_is_read(text: str, endpoint: Endpoint, header: str) -> None:
    assert parse_endpoint(text) == endpoint
    assert endpoint.host_header == header


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("", "not an address"),
        ("db", "no port"),
        ("db:", "no port"),
        (":22", "no host"),
        ("db:70000", "port from 1"),
        ("db:x", "port from 1"),
        ("::1:22", "brackets"),
        ("a b:1", "not an address"),
        ("db:80/x", "a path needs a URL"),
        ("ftp://a", "can't check ftp"),
        ("tls://a", "no port"),
        ("http://me:secret@a/", "leave out user and password"),
        ("http://a/\r\nX: y", "not an address"),
        ("x" * 3000 + ":1", "not an address"),
        ("http://a\u00a8b", "no host"),
    ],
)
def test_bad_address_gets_one_line(text: str, why: str) -> None:
    with pytest.raises(LocalError, match=why) as refused:
        parse_endpoint(text)
    assert "\n" not in str(refused.value)


@given(st.one_of(st.text(), st.text().map("http://a/{}".format), st.text().map("https://{}/".format)))
def test_any_text_is_refused_or_makes_a_request_of_one_line(text: str) -> None:
    try:
        endpoint = parse_endpoint(text)
    except LocalError:
        return
    sent = endpoint.path + endpoint.host_header
    assert sent.isascii() and sent.isprintable() and " " not in sent
    assert 0 < endpoint.port < 65536
