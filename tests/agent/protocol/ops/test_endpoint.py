"""Tests which addresses `qd reach` takes, and that nothing else than the address gets into a request."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.protocol.ops.endpoint import (
    Endpoint,
    check_header_name,
    parse_check_url,
    parse_endpoint,
    redirect_target,
)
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
        ("straße.example:1", Endpoint("xn--strae-oqa.example", 1), "xn--strae-oqa.example:1"),
        ("[fe80::1%Eth0]:22", Endpoint("fe80::1%Eth0", 22), "[fe80::1]:22"),
        ("http://[fe80::1%25eth0]", Endpoint("fe80::1%eth0", 80, "http", "/"), "[fe80::1]"),
        ("my_db.lan.:1", Endpoint("my_db.lan.", 1), "my_db.lan.:1"),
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
        ("http://a\u00a8b", "invalid host name"),
        ("web..example:80", "invalid host name"),
        (".example:80", "invalid host name"),
        (f"{'a' * 64}.example:80", "invalid host name"),
        ("http://a%41/", "invalid host name"),
        ("10.0.0.256:80", "four numbers"),
        ("010.0.0.1:80", "four numbers"),
        ("http://a:0/", "port from 1"),
        ("http://[::1]x/", "port from 1"),
        ("ping://a", "can't check ping"),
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


@pytest.mark.parametrize(
    ("url", "endpoint"),
    [
        ("tcp://db:5432", Endpoint("db", 5432)),
        ("ping://[::1]", Endpoint("::1", 0, "ping")),
        ("dns://Shop.example", Endpoint("shop.example", 53, "dns")),
        ("dns://10.0.0.1:5353/Shop.example", Endpoint("shop.example", 5353, "dns", server="10.0.0.1")),
    ],
)
def test_url_of_a_check_is_read(url: str, endpoint: Endpoint) -> None:
    assert parse_check_url(url) == endpoint


@pytest.mark.parametrize(
    ("url", "why"),
    [
        ("db:5432", "not a URL"),
        ("tcp://db", "no port"),
        ("tcp://db:1/x", "no path"),
        ("ping://db:1", "no port"),
        ("dns://10.0.0.1", "no name to look up"),
        ("dns://ns/a/b", "invalid host name"),
        ("https://me:hunter2@a/", "leave out user and password"),
        ("https://me:hunter2/x@a/", "port from 1"),
        ("ftp://me:hunter2@a/", "can't check ftp"),
        ("me:hunter2@a", "not a URL"),
    ],
)
def test_bad_url_of_a_check_is_refused_without_its_password(url: str, why: str) -> None:
    with pytest.raises(LocalError, match=why) as refused:
        parse_check_url(url)
    assert "hunter2" not in str(refused.value)


@pytest.mark.parametrize(
    ("location", "target"),
    [
        (b"c d?x=1#y", Endpoint("a", 8080, "http", "/b/c%20d?x=1")),
        (b"//other/\xe4", Endpoint("other", 80, "http", "/%E4")),
        ("https://bücher.example".encode(), Endpoint("xn--bcher-kva.example", 443, "https", "/")),
        (b"file:///x", None),
        (b"mailto:25", None),
        (b"http://[", None),
        (b"http://me:pw@a/", None),
    ],
)
def test_redirect_leads_only_to_http(location: bytes, target: Endpoint | None) -> None:
    assert redirect_target(parse_endpoint("http://a:8080/b/old"), location) == target


@pytest.mark.parametrize("name", ["", "X Token", "X:", "Host", "content-length"])
def test_header_that_would_break_the_request_is_refused(name: str) -> None:
    with pytest.raises(LocalError):
        check_header_name(name)
